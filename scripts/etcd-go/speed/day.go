//go:build etcd_client

// Takes a large store through an operator's day, and times each step.

package main

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"outside"
	"outside/bench"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// The member that is read, restarted and replaced.
const subject = 2

// A day has a client for each member, and one more at the first for the puts that go on meanwhile.
type day struct {
	*side
	at    []*clientv3.Client
	other *clientv3.Client
}

func compareDays(sides []*side) {
	if *members <= subject || *secure {
		panic("the day needs three members or more, without -secure")
	}
	for _, s := range sides {
		s.start(len(sides) == 1)
		d := day{side: s, other: outside.Must(s.dial(context.Background(), 1, s.cluster.Addresses[0]))}
		for _, address := range s.cluster.Addresses {
			d.at = append(d.at, outside.Must(s.dial(context.Background(), 0, address)))
		}
		d.run()
		for _, client := range append(d.at, d.other) {
			client.Close()
		}
		s.stop()
	}
}

func (d *day) run() {
	d.step("load", d.write)
	d.step("count", d.count)
	d.step("first page", func() { d.list(1, clientv3.WithLimit(int64(*page))) })
	d.step("all keys", func() { d.list(subject, clientv3.WithKeysOnly()) })
	d.step("snapshot", func() { outside.Must(io.Copy(io.Discard, outside.Must(d.at[subject].Snapshot(context.Background())))) })
	id := d.list(subject, clientv3.WithLimit(1)).Header.MemberId
	d.step("restart one", func() {
		d.cluster.Kill(subject)
		d.restart()
	})
	d.cluster.Kill(subject)
	outside.Must(0, os.RemoveAll(d.cluster.Directory(subject)))
	insist(func(ctx context.Context) error { return errorOf(d.at[0].MemberRemove(ctx, id)) })
	insist(func(ctx context.Context) error {
		return errorOf(d.at[0].MemberAdd(ctx, []string{"http://" + d.cluster.Peers[subject]}))
	})
	d.step("replace one", func() { d.restart("--initial-cluster-state", "existing") })
	d.count()
	for round := uint(0); round < *overwrites; round++ {
		d.step("overwrite", func() {
			d.write()
			outside.Must(d.at[0].Compact(context.Background(), d.list(0, clientv3.WithLimit(1)).Header.Revision))
		})
	}
}

// Repeats a call until it succeeds.
func insist(call func(context.Context) error) {
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Minute)
	defer cancel()
	for err := call(ctx); err != nil; err = call(ctx) {
		if ctx.Err() != nil {
			panic(err)
		}
		time.Sleep(20 * time.Millisecond)
	}
}

func (d *day) step(name string, work func()) {
	var isDone atomic.Bool
	var longest, took time.Duration
	memory := d.servers.PeakMemory(func() {
		bench.Together(2, func(task int) {
			for task == 0 && !isDone.Load() {
				began := time.Now()
				insist(func(ctx context.Context) error { return errorOf(d.other.Put(ctx, "other", "")) })
				longest = max(longest, time.Since(began))
				time.Sleep(10 * time.Millisecond)
			}
			if task == 1 {
				began := time.Now()
				work()
				took = time.Since(began)
				isDone.Store(true)
			}
		})
	})
	disk := d.diskBytes(subject)
	fmt.Printf("day %-6s %-12s %7.2f s; longest put %5.2f s; one disk %s; %v\n", d.name, name, took.Seconds(), longest.Seconds(), bench.Size(disk), memory)
}

func (d *day) write() { writePods(d.at, 0, *dayKeys) }

func (d *day) list(member int, option clientv3.OpOption) (answer *clientv3.GetResponse) {
	insist(func(ctx context.Context) (err error) {
		answer, err = d.at[member].Get(ctx, podPrefix, clientv3.WithPrefix(), option)
		return err
	})
	if answer.Count != int64(*dayKeys) {
		panic(fmt.Sprintf("%s has %d of %d keys", d.name, answer.Count, *dayKeys))
	}
	return answer
}

func (d *day) count() { d.list(subject, clientv3.WithCountOnly()) }

// Starts the killed member, and waits until it calls itself ready.
func (d *day) restart(flags ...string) {
	d.cluster.Restart(subject, flags...)
	d.servers[subject] = d.cluster.Processes[subject].Pid
	probe := http.Client{Timeout: 5 * time.Second}
	insist(func(context.Context) error {
		answer, err := probe.Get("http://" + d.cluster.Addresses[subject] + "/readyz")
		if err == nil && (answer.Body.Close() != nil || answer.StatusCode != http.StatusOK) {
			return fmt.Errorf("%s isn't ready", d.name)
		}
		return err
	})
	d.at[subject].ActiveConnection().ResetConnectBackoff()
}
