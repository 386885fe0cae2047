// The format of a history, and what its transactions do when they run one at a time.

package main

import (
	"math"
	"slices"

	"github.com/anishathalye/porcupine"
)

// keys is the size of a key set, as in the chaos run.
const keys = 8

// state has the ID of the transaction that has written each key, or 0 if the key is absent.
type state [keys]uint64

type transaction struct {
	ID      uint64
	Client  int
	Start   int64
	End     int64
	Outcome outcome
	Steps   []step
	// Results has the rows of each step, unless the outcome is unknown.
	Results [][]row
}

type outcome string

const (
	committed outcome = "Committed"
	// An aborted attempt writes nothing, but its reads must have seen one state.
	aborted outcome = "Aborted"
	// A transaction with an unknown outcome takes effect in full at any time after its start, or never.
	unknown outcome = "Unknown"
)

// step has exactly one field.
type step struct {
	// Get has ascending keys.
	Get    []int
	Scan   *scan
	Put    *int
	Delete *int
}

type scan struct {
	From      int
	To        int
	Limit     int
	IsReverse bool `json:"is_reverse"`
}

type row struct {
	Key   int
	Value uint64
}

var model = porcupine.Model{
	Init: func() any { return state{} },
	Step: func(before, input, _ any) (bool, any) {
		txn := input.(transaction)
		after := before.(state)
		for index, step := range txn.Steps {
			rows := after.run(step, txn.ID)
			if txn.Outcome != unknown && !slices.Equal(rows, txn.Results[index]) {
				return false, before
			}
		}
		if txn.Outcome == aborted {
			return true, before
		}
		return true, after
	},
}

func operations(history []transaction) []porcupine.Operation {
	var all []porcupine.Operation
	for _, txn := range history {
		end := txn.End
		if txn.Outcome == unknown {
			// To take effect after all other operations is the same as never to take effect.
			end = math.MaxInt64
		}
		all = append(all, porcupine.Operation{ClientId: txn.Client, Input: txn, Call: txn.Start, Return: end})
	}
	return all
}

// run takes a step of the transaction id, and returns the rows that the step reads.
func (s *state) run(step step, id uint64) []row {
	switch {
	case step.Put != nil:
		s[*step.Put] = id
		return nil
	case step.Delete != nil:
		s[*step.Delete] = 0
		return nil
	case step.Scan != nil:
		rows := s.rows(func(key int) bool { return step.Scan.From <= key && key < step.Scan.To })
		if step.Scan.IsReverse {
			slices.Reverse(rows)
		}
		return rows[:min(len(rows), step.Scan.Limit)]
	default:
		return s.rows(func(key int) bool { return slices.Contains(step.Get, key) })
	}
}

func (s *state) rows(isWanted func(key int) bool) []row {
	var rows []row
	for key, value := range s {
		if value != 0 && isWanted(key) {
			rows = append(rows, row{key, value})
		}
	}
	return rows
}
