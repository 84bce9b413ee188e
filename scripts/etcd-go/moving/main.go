//go:build etcd_client

// Moves a real etcd to Synod in both ways, as the manual says, while etcd's own client watches,
// updates, holds a lock and waits for it: moving BIN ETCD
package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
)

var background = context.Background()

func connect(address string) *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{address}, Logger: zap.NewNop()})
	must(err)
	return client
}

func until(what string, holds func() bool) {
	for end := time.Now().Add(time.Minute); !holds(); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(end) {
			fail("waited in vain for %s", what)
		}
	}
}

// Counts up, guarded by the revision that it remembers. Nobody else writes the key, so only its own
// update with a lost answer may fail the guard.
func update(ctx context.Context, client *clientv3.Client, count *atomic.Int64) {
	revision, isInDoubt := int64(0), false
	for ctx.Err() == nil {
		next := strconv.FormatInt(count.Load()+1, 10)
		done, err := client.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision("count"), "=", revision)).
			Then(clientv3.OpPut("count", next)).Else(clientv3.OpGet("count")).Commit()
		if err != nil {
			isInDoubt = true
			continue
		}
		revision = done.Header.Revision
		if !done.Succeeded {
			found := done.Responses[0].GetResponseRange().Kvs
			if !isInDoubt || len(found) == 0 || string(found[0].Value) != next {
				fail("the update to %s found %v", next, found)
			}
			revision = found[0].ModRevision
		}
		isInDoubt = false
		count.Add(1)
		time.Sleep(5 * time.Millisecond)
	}
}

// Must see each count once, in order. A snapshot has no history, so there it may have to read the
// one count that it missed at the cut.
func watch(ctx context.Context, client *clientv3.Client, seen *atomic.Int64, mayRead bool) {
	see := func(value []byte) {
		if next := strconv.FormatInt(seen.Add(1), 10); string(value) != next {
			fail("the watcher got %s in place of %s", value, next)
		}
	}
	for start := int64(1); ctx.Err() == nil; {
		for response := range client.Watch(ctx, "count", clientv3.WithRev(start)) {
			for _, event := range response.Events {
				see(event.Kv.Value)
			}
			if response.CompactRevision != 0 {
				if !mayRead {
					fail("the watcher has to read again")
				}
				found, err := client.Get(ctx, "count", clientv3.WithRev(response.CompactRevision))
				must(err)
				see(found.Kvs[0].Value)
				start = response.CompactRevision + 1
			}
		}
	}
}

// A holder and two waiters. The result lets the holder unlock, and checks the order and the tokens.
func queueUp(address string) func() {
	var locks [3]*concurrency.Mutex
	var tokens [3]int64
	var holder atomic.Int64
	var all sync.WaitGroup
	release := make(chan struct{})
	for place := range locks {
		client := connect(address)
		session, err := concurrency.NewSession(client, concurrency.WithTTL(10))
		must(err)
		locks[place] = concurrency.NewMutex(session, "lock")
		all.Add(1)
		go func(place int) {
			defer all.Done()
			defer client.Close()
			must(locks[place].Lock(background))
			if turn := holder.Load(); turn != int64(place) {
				fail("waiter %d has the lock in the turn of %d", place, turn)
			}
			tokens[place] = locks[place].Header().Revision
			select {
			case <-release:
			case <-session.Done():
				fail("the holder has lost its lease")
			}
			holder.Add(1)
			must(locks[place].Unlock(background))
		}(place)
		until("a place in the queue", func() bool {
			queue, err := client.Get(background, "lock/", clientv3.WithPrefix())
			return err == nil && len(queue.Kvs) == place+1
		})
	}
	return func() {
		close(release)
		all.Wait()
		if tokens[0] >= tokens[1] || tokens[1] >= tokens[2] {
			fail("the fencing tokens are %v", tokens)
		}
	}
}

// Writes to etcd as fast as it can for a while. Returns the writes a second.
func flood(client *clientv3.Client, length time.Duration) float64 {
	var writes atomic.Int64
	var all sync.WaitGroup
	end := time.Now().Add(length)
	for writer := 0; writer < 128; writer++ {
		all.Add(1)
		go func() {
			defer all.Done()
			for time.Now().Before(end) {
				_, err := client.Put(background, fmt.Sprint("load/", writes.Add(1)%5000), strings.Repeat("v", 256))
				must(err)
			}
		}()
	}
	all.Wait()
	return float64(writes.Load()) / length.Seconds()
}

func move(way string) {
	s := startServers(os.Args[1], os.Args[2])
	etcd, front := connect(s.etcd), newBalancer(s.etcd)
	_, err := etcd.Get(background, "count")
	must(err)
	ctx, cancel := context.WithCancel(background)
	var count, seen atomic.Int64
	go watch(ctx, connect(front.address), &seen, way == "snapshot")
	go update(ctx, connect(front.address), &count)
	unlock := queueUp(front.address)
	until("updates at etcd", func() bool { return seen.Load() > 100 })

	var cutAt time.Time
	more := ""
	if way == "snapshot" {
		cutAt = time.Now()
		front.switchTo("")
		snapshot, err := etcd.Snapshot(background)
		must(err)
		bytes, err := io.ReadAll(snapshot)
		must(err)
		must(os.WriteFile(filepath.Join(s.folder, "etcd.db"), bytes, 0o600))
		s.run(s.synod("synod", "restore", "--bump-revision", "0", "etcd.db"))
	} else {
		stop := s.importUntilLevel()
		rate := flood(etcd, 5*time.Second)
		flooded, err := etcd.Get(background, "count")
		must(err)
		floodedAt, synod := time.Now(), connect(s.gateway)
		until("the import to catch up", func() bool {
			found, err := synod.Get(background, "count")
			return err == nil && found.Header.Revision >= flooded.Header.Revision
		})
		more = fmt.Sprintf("; after %.0f writes a second, Synod was level within %v", rate, time.Since(floodedAt).Round(time.Millisecond))
		s.run(s.synod("synod-gateway", "compare", s.etcd))
		cutAt = time.Now()
		front.switchTo("")
		if last := stop(); !strings.Contains(last, "no later change") {
			fail("the import ended with %q", last)
		}
	}
	front.switchTo(s.gateway)
	pause, before := time.Since(cutAt), count.Load()
	// Longer than the leases.
	time.Sleep(12 * time.Second)
	until("updates at Synod", func() bool { return seen.Load() > before+100 })
	unlock()
	cancel()
	s.stop()
	fmt.Printf("moving by %s: the watcher saw %d guarded updates in order, and the lock passed on in order; the servers were away for %v%s\n",
		way, seen.Load(), pause.Round(time.Millisecond), more)
}

func main() {
	move("snapshot")
	move("import")
}
