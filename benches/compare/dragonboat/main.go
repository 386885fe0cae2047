// Command dragonboat-bench puts the loads of `longboat-bench clients` and `longboat-bench throughput` on dragonboat,
// and prints one line of JSON with the same field names.
package main

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"syscall"
	"time"
)

type options struct {
	groups, payload, clients, inflight, reads int
	warmup, duration, readyLimit              time.Duration
	logDB, dir                                string
	workers, shards, snapshotEntries          uint64
}

type report struct {
	System        string  `json:"system"`
	Groups        int     `json:"groups"`
	ElectedS      float64 `json:"elected_s"`
	ProposalsPerS float64 `json:"proposals_per_s"`
	ReadsPerS     float64 `json:"reads_per_s"`
	CPUUsPerOp    float64 `json:"cpu_us_per_op,omitempty"`
	Cores         float64 `json:"cores"`
	P50Us         float64 `json:"p50_us"`
	P99Us         float64 `json:"p99_us"`
	P999Us        float64 `json:"p999_us"`
	PeakRSSMB     float64 `json:"peak_rss_mb"`
	Errors        int64   `json:"errors"`
}

func main() {
	var o options
	flag.IntVar(&o.groups, "groups", 48, "Raft groups, each with a replica on each of three hosts")
	flag.IntVar(&o.payload, "payload", 16, "size of a command, in bytes")
	flag.IntVar(&o.clients, "clients", 0, "clients, each with one request at a time to a random group; replaces -inflight")
	flag.IntVar(&o.inflight, "inflight", 256, "requests kept in flight per group")
	flag.IntVar(&o.reads, "reads", 0, "percentage of requests that are linearizable reads")
	flag.DurationVar(&o.warmup, "warmup", 3*time.Second, "load before the measurement starts")
	flag.DurationVar(&o.duration, "duration", 10*time.Second, "duration of the measurement")
	flag.DurationVar(&o.readyLimit, "ready-limit", time.Minute, "time to wait until all groups have leaders")
	flag.StringVar(&o.logDB, "logdb", "pebble", "log store: pebble, or tan, which preallocates 64 MB per replica")
	flag.StringVar(&o.dir, "dir", ".", "parent of the hosts' temporary data directories")
	flag.Uint64Var(&o.workers, "exec", 1, "step, commit and apply workers of a host")
	flag.Uint64Var(&o.shards, "shards", 1, "shards of a host's log store")
	flag.Uint64Var(&o.snapshotEntries, "snapshot-entries", 0, "applied entries between snapshots; 0 disables them")
	flag.Parse()
	if err := run(o); err != nil {
		fmt.Fprintln(os.Stderr, "dragonboat-bench:", err)
		os.Exit(1)
	}
}

func (o options) validate() error {
	within := func(name string, value, low, high int) error {
		if value < low || value > high {
			return fmt.Errorf("-%s must be from %d to %d, got %d", name, low, high, value)
		}
		return nil
	}
	if o.logDB != "pebble" && o.logDB != "tan" {
		return fmt.Errorf("-logdb must be pebble or tan, got %q", o.logDB)
	}
	if o.duration <= 0 {
		return fmt.Errorf("-duration must be positive, got %v", o.duration)
	}
	return errors.Join(
		within("groups", o.groups, 1, 1_000_000),
		within("payload", o.payload, 0, 4<<20),
		within("clients", o.clients, 0, 1_000_000),
		within("inflight", o.inflight, 1, 1_000_000),
		within("reads", o.reads, 0, 100),
		within("exec", int(o.workers), 1, 256),
		within("shards", int(o.shards), 1, 256),
	)
}

// run leaves the hosts and clients running: they end with the process.
func run(o options) error {
	if err := o.validate(); err != nil {
		return err
	}
	dir, err := os.MkdirTemp(o.dir, "dragonboat-bench-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	begun := time.Now()
	leaders, err := startCluster(o, dir)
	if err != nil {
		return err
	}
	r := report{System: "dragonboat-" + o.logDB, Groups: o.groups, ElectedS: time.Since(begun).Seconds()}

	l := startLoad(o, leaders)
	time.Sleep(o.warmup)
	cpuBefore, _ := usage()
	begun = time.Now()
	sum := l.measure(o.duration)
	elapsed := time.Since(begun).Seconds()
	cpu, peakMB := usage()
	cpu -= cpuBefore

	r.ProposalsPerS, r.ReadsPerS = float64(sum.proposals)/elapsed, float64(sum.reads)/elapsed
	if completed := sum.proposals + sum.reads; completed > 0 {
		r.CPUUsPerOp = cpu * 1e6 / float64(completed)
	}
	micros := func(percentile float64) float64 { return float64(sum.latencies.ValueAtQuantile(percentile)) }
	r.P50Us, r.P99Us, r.P999Us = micros(50), micros(99), micros(99.9)
	r.Cores, r.PeakRSSMB, r.Errors = cpu/elapsed, peakMB, sum.errors
	return json.NewEncoder(os.Stdout).Encode(r)
}

// usage returns the CPU time of the process in seconds, and its peak resident memory.
func usage() (cpuS, peakMB float64) {
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		panic(err) // Only invalid arguments fail.
	}
	return float64(u.Utime.Nano()+u.Stime.Nano()) / 1e9, float64(u.Maxrss) / 1024
}
