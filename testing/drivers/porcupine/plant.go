// Plants anomalies. Each changes one row that a reader has read to the value of an earlier writer of that key. Values
// are unique, so no order explains the row once the reader must follow the later writer.

package main

import "slices"

type anomaly struct {
	name string
	// follows reports whether the reader must follow the writer, whatever it has read for key.
	follows func(reader, writer transaction, key int) bool
}

var anomalies = []anomaly{
	{"a stale read", func(reader, writer transaction, _ int) bool {
		return writer.End < reader.Start
	}},
	{"half a transaction", func(reader, writer transaction, key int) bool {
		isOtherHalf := func(other row) bool { return other.Key != key && other.Value == writer.ID }
		// The two overlap, so real time alone would allow the older value.
		return writer.End >= reader.Start && slices.ContainsFunc(slices.Concat(reader.Results...), isOtherHalf)
	}},
}

// plant returns a copy of the history with the anomaly in the last possible place, or nil if there is no place.
func (a anomaly) plant(history []transaction) []transaction {
	writers := make(map[uint64]transaction)
	for _, txn := range history {
		if txn.Outcome == committed {
			writers[txn.ID] = txn
		}
	}
	for index, reader := range slices.Backward(history) {
		for step, rows := range reader.Results {
			for place, read := range rows {
				writer, isKnown := writers[read.Value]
				if !isKnown || writer.ID == reader.ID || !a.follows(reader, writer, read.Key) {
					continue
				}
				if older := valueBefore(history, writer, read.Key); older != 0 {
					planted := slices.Clone(history)
					planted[index].Results = slices.Clone(reader.Results)
					planted[index].Results[step] = slices.Clone(rows)
					planted[index].Results[step][place].Value = older
					return planted
				}
			}
		}
	}
	return nil
}

// valueBefore returns the latest value that was committed for key before writer began, or 0.
func valueBefore(history []transaction, writer transaction, key int) uint64 {
	putsKey := func(step step) bool { return step.Put != nil && *step.Put == key }
	for _, txn := range slices.Backward(history) {
		if txn.Outcome == committed && txn.End < writer.Start && slices.ContainsFunc(txn.Steps, putsKey) {
			return txn.ID
		}
	}
	return 0
}
