// Command etcd-stm runs the transfers of `longboat-bench transactions` over etcd's STM, and prints one line of JSON.
//
// A transfer is one linearizable request that reads both accounts, and one request that commits. A commit that
// conflicts returns the new balances, so a retry is one request.
package main

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	openingBalance = 1_000
	// etcd's default limit on the operations of a transaction.
	operationsMax = 128
)

type bank struct {
	client   *etcd.Client
	accounts int
}

func main() {
	endpoint := flag.String("endpoint", "", "the address of etcd's leader")
	accounts := flag.Int("accounts", 10_000, "the number of accounts")
	clients := flag.Int("clients", 256, "clients, each with one transfer at a time")
	warmup := flag.Duration("warmup", 2*time.Second, "the load before the measurement")
	duration := flag.Duration("duration", 5*time.Second, "the length of the measurement")
	flag.Parse()
	if *endpoint == "" || *accounts < 2 || *clients < 1 {
		log.Fatal("expected -endpoint, at least 2 accounts and at least 1 client")
	}
	client, err := etcd.New(etcd.Config{Endpoints: []string{*endpoint}})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	if err := (bank{client, *accounts}).measure(*clients, *warmup, *duration); err != nil {
		log.Fatal(err)
	}
}

func (b bank) measure(clients int, warmup, duration time.Duration) error {
	if err := b.open(); err != nil {
		return err
	}
	if _, err := b.load(clients, warmup); err != nil {
		return err
	}
	latencies, err := b.load(clients, duration)
	if err != nil {
		return err
	}
	if err := b.checkTotal(); err != nil {
		return err
	}
	slices.Sort(latencies)
	return json.NewEncoder(os.Stdout).Encode(map[string]float64{
		// The last transfer of each client ends after the measurement.
		"transfers_per_s":   float64(len(latencies)-clients) / duration.Seconds(),
		"transfers_p999_ms": latencies[len(latencies)*999/1000].Seconds() * 1e3,
	})
}

func (b bank) open() error {
	var puts []etcd.Op
	for account := range b.accounts {
		puts = append(puts, etcd.OpPut(key(account), encode(openingBalance)))
	}
	for chunk := range slices.Chunk(puts, operationsMax) {
		if _, err := b.client.Txn(context.Background()).Then(chunk...).Commit(); err != nil {
			return err
		}
	}
	return nil
}

// load returns the latency of each transfer. Each client makes at least one transfer.
func (b bank) load(clients int, duration time.Duration) ([]time.Duration, error) {
	end := time.Now().Add(duration)
	latencies := make([][]time.Duration, clients)
	failures := make([]error, clients)
	var running sync.WaitGroup
	for client := range clients {
		running.Go(func() {
			for isOver := false; !isOver; {
				begun := time.Now()
				failures[client] = b.transfer()
				latencies[client] = append(latencies[client], time.Since(begun))
				isOver = failures[client] != nil || time.Now().After(end)
			}
		})
	}
	running.Wait()
	return slices.Concat(latencies...), errors.Join(failures...)
}

func (b bank) transfer() error {
	first := rand.IntN(b.accounts)
	from := key(first)
	to := key((first + 1 + rand.IntN(b.accounts-1)) % b.accounts)
	_, err := concurrency.NewSTM(b.client, func(stm concurrency.STM) error {
		stm.Put(from, encode(decode([]byte(stm.Get(from)))-1))
		stm.Put(to, encode(decode([]byte(stm.Get(to)))+1))
		return nil
	}, concurrency.WithIsolation(concurrency.Serializable), concurrency.WithPrefetch(from, to))
	return err
}

func (b bank) checkTotal() error {
	found, err := b.client.Get(context.Background(), key(0), etcd.WithRange(key(b.accounts)))
	if err != nil {
		return err
	}
	var total int64
	for _, row := range found.Kvs {
		total += decode(row.Value)
	}
	if len(found.Kvs) != b.accounts || total != int64(b.accounts)*openingBalance {
		return fmt.Errorf("%d of %d accounts exist, with a total of %d", len(found.Kvs), b.accounts, total)
	}
	return nil
}

func key(account int) string {
	return string(binary.BigEndian.AppendUint32([]byte("a"), uint32(account)))
}

func encode(balance int64) string {
	return string(binary.BigEndian.AppendUint64(nil, uint64(balance)))
}

func decode(value []byte) int64 {
	return int64(binary.BigEndian.Uint64(value))
}
