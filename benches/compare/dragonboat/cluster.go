// Three hosts in this process, over loopback TCP, with fsync on and Longboat's default timeouts.

package main

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"path/filepath"
	"time"

	"github.com/lni/dragonboat/v4"
	"github.com/lni/dragonboat/v4/config"
	"github.com/lni/dragonboat/v4/logger"
	"github.com/lni/dragonboat/v4/plugin/tan"
	sm "github.com/lni/dragonboat/v4/statemachine"
)

const (
	hostCount = 3
	// Dragonboat counts time in ticks: an election timeout of 1 s, and a heartbeat every 250 ms.
	tickMs, electionTicks, heartbeatTicks = 50, 20, 5
)

// startCluster returns the host that leads each group, by group ID.
func startCluster(o options, dir string) ([]*dragonboat.NodeHost, error) {
	deadline := time.Now().Add(o.readyLimit)
	for _, name := range []string{
		"config", "dragonboat", "grpc", "logdb", "order", "raft", "registry", "rsm", "settings", "tan", "transport", "util",
	} {
		logger.GetLogger(name).SetLevel(logger.CRITICAL)
	}
	hosts, members := map[uint64]*dragonboat.NodeHost{}, map[uint64]dragonboat.Target{}
	for id := uint64(1); id <= hostCount; id++ {
		host, err := openHost(o, filepath.Join(dir, fmt.Sprint(id)))
		if err != nil {
			return nil, err
		}
		hosts[id], members[id] = host, host.RaftAddress()
	}
	started := make(chan error)
	for id, host := range hosts {
		go func() { started <- startReplicas(o, host, id, members) }()
	}
	var failed error
	for range hosts {
		failed = errors.Join(failed, <-started)
	}
	if failed != nil {
		return nil, failed
	}
	leaders := make([]*dragonboat.NodeHost, o.groups+1)
	for group := 1; group <= o.groups; {
		if id, _, known, err := hosts[1].GetLeaderID(uint64(group)); err == nil && known && id != 0 {
			leaders[group] = hosts[id]
			group++
		} else if time.Now().After(deadline) {
			return nil, fmt.Errorf("group %d has no leader after %v", group, o.readyLimit)
		} else {
			time.Sleep(2 * time.Millisecond)
		}
	}
	return leaders, nil
}

func openHost(o options, dir string) (*dragonboat.NodeHost, error) {
	// Dragonboat refuses port 0, so ask the system for a free port first.
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	if err := listener.Close(); err != nil {
		return nil, err
	}
	expert := config.GetDefaultExpertConfig()
	expert.Engine.ExecShards, expert.Engine.CommitShards, expert.Engine.ApplyShards = o.workers, o.workers, o.workers
	expert.LogDB = config.GetTinyMemLogDBConfig()
	expert.LogDB.Shards = o.shards
	expert.LogDB.KVWriteBufferSize = 32 << 20
	if o.logDB == "tan" {
		expert.LogDBFactory = tan.Factory
	}
	return dragonboat.NewNodeHost(config.NodeHostConfig{
		NodeHostDir: dir, WALDir: dir, RTTMillisecond: tickMs, RaftAddress: listener.Addr().String(), Expert: expert,
	})
}

func startReplicas(o options, host *dragonboat.NodeHost, id uint64, members map[uint64]dragonboat.Target) error {
	create := func(uint64, uint64) sm.IStateMachine { return &counter{} }
	for group := 1; group <= o.groups; group++ {
		err := host.StartReplica(members, false, create, config.Config{
			ReplicaID: id, ShardID: uint64(group), ElectionRTT: electionTicks, HeartbeatRTT: heartbeatTicks,
			CheckQuorum: true, SnapshotEntries: o.snapshotEntries, CompactionOverhead: 1000,
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// counter is a state machine that only counts commands and bytes.
type counter struct{ Count, Bytes uint64 }

func (c *counter) Update(entry sm.Entry) (sm.Result, error) {
	c.Count++
	c.Bytes += uint64(len(entry.Cmd))
	return sm.Result{Value: c.Count}, nil
}

func (c *counter) Lookup(any) (any, error) { return c.Count, nil }

func (c *counter) SaveSnapshot(w io.Writer, _ sm.ISnapshotFileCollection, _ <-chan struct{}) error {
	return binary.Write(w, binary.LittleEndian, c)
}

func (c *counter) RecoverFromSnapshot(r io.Reader, _ []sm.SnapshotFile, _ <-chan struct{}) error {
	return binary.Read(r, binary.LittleEndian, c)
}

func (c *counter) Close() error { return nil }
