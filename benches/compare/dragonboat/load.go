// The two loads: independent clients, and a fixed number of requests in flight per group. Both make single calls,
// because dragonboat has no batch calls.

package main

import (
	"context"
	"math/rand"
	"sync"
	"sync/atomic"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"
	"github.com/lni/dragonboat/v4"
)

const (
	// Goroutines are spread over this many tallies, so that they rarely contend for a lock.
	tallyCount     = 64
	requestTimeout = 5 * time.Second
	retryDelay     = 10 * time.Millisecond
	latencyUsMax   = 100_000_000
)

type load struct {
	options
	leaders  []*dragonboat.NodeHost
	counting atomic.Bool
	tallies  [tallyCount]*tally
}

// tally holds the outcomes of requests.
type tally struct {
	sync.Mutex
	proposals, reads, errors int64
	latencies                *hdrhistogram.Histogram // in microseconds
}

func newTally() *tally { return &tally{latencies: hdrhistogram.New(1, latencyUsMax, 2)} }

func startLoad(o options, leaders []*dragonboat.NodeHost) *load {
	l := &load{options: o, leaders: leaders}
	for i := range l.tallies {
		l.tallies[i] = newTally()
	}
	for id := range o.clients {
		go l.client(id)
	}
	for group := 1; group <= o.groups && o.clients == 0; group++ {
		go l.pipeline(group)
	}
	return l
}

// measure returns the outcomes of the next duration.
func (l *load) measure(duration time.Duration) *tally {
	l.counting.Store(true)
	time.Sleep(duration)
	l.counting.Store(false)
	sum := newTally()
	for _, t := range l.tallies {
		t.Lock()
		sum.proposals += t.proposals
		sum.reads += t.reads
		sum.errors += t.errors
		sum.latencies.Merge(t.latencies)
		t.Unlock()
	}
	return sum
}

func (l *load) record(id int, begun time.Time, isRead, completed bool) {
	if !l.counting.Load() {
		return
	}
	t := l.tallies[id%tallyCount]
	t.Lock()
	defer t.Unlock()
	switch {
	case !completed:
		t.errors++
		return
	case isRead:
		t.reads++
	default:
		t.proposals++
	}
	_ = t.latencies.RecordValue(min(time.Since(begun).Microseconds(), latencyUsMax)) // Fails only out of range.
}

// client sends one request at a time to the leader of a random group.
func (l *load) client(id int) {
	random, command := rand.New(rand.NewSource(int64(id))), make([]byte, l.payload)
	// One context for the whole run, so that a request costs no timer.
	ctx, cancel := context.WithTimeout(context.Background(), l.warmup+l.duration+requestTimeout)
	defer cancel()
	for ctx.Err() == nil {
		group, isRead, begun := uint64(1+random.Intn(l.groups)), random.Intn(100) < l.reads, time.Now()
		host := l.leaders[group]
		var err error
		if isRead {
			_, err = host.SyncRead(ctx, group, nil)
		} else {
			_, err = host.SyncPropose(ctx, host.GetNoOPSession(group), command)
		}
		l.record(id, begun, isRead, err == nil)
		if err != nil {
			time.Sleep(retryDelay)
		}
	}
}

// pipeline keeps a group's queue full, and waits for its oldest request.
func (l *load) pipeline(group int) {
	type request struct {
		state  *dragonboat.RequestState
		begun  time.Time
		isRead bool
	}
	host, command := l.leaders[group], make([]byte, l.payload)
	session := host.GetNoOPSession(uint64(group))
	ring := make([]request, l.inflight)
	for sent, done := 0, 0; ; {
		for ; sent-done < len(ring); sent++ {
			next := request{begun: time.Now(), isRead: sent%100 < l.reads}
			var err error
			if next.isRead {
				next.state, err = host.ReadIndex(uint64(group), requestTimeout)
			} else {
				next.state, err = host.Propose(session, command, requestTimeout)
			}
			if err != nil {
				break // The queue is full, or the group has no leader.
			}
			ring[sent%len(ring)] = next
		}
		if sent == done {
			time.Sleep(time.Millisecond)
			continue
		}
		oldest := ring[done%len(ring)]
		done++
		result := <-oldest.state.ResultC()
		completed := result.Completed()
		if completed && oldest.isRead {
			_, err := host.ReadLocalNode(oldest.state, nil)
			completed = err == nil
		}
		l.record(group, oldest.begun, oldest.isRead, completed)
		oldest.state.Release()
	}
}
