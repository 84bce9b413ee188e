//go:build etcd_client

// Loads a large store, and measures workloads on it.

package main

import (
	"context"
	"fmt"
	"math/rand"
	"outside"
	"outside/bench"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	podPrefix  = "/registry/pods/"
	namespaces = 500
	podWriters = 24
	// Values are cut from so many random bytes, so that neighbours share nothing to compress.
	poolBytes = 16 << 20
	// The history is compacted whenever so many bytes are loaded, which spares the disk.
	loadStepBytes = 250_000_000
	// The disk engine begins the merges that it has put off after at most 24 quiet seconds.
	restSeconds = 26
)

// The workloads that "-cases scattered" measures. They touch all of the store, so caches help little.
var scatteredWorkloads = []workload{
	{"scattered-gets", "gets from all over the store", 64, scatteredGets},
	{"scattered-lists", "a page of 50 from one of 500 prefixes, with its count", 8, scatteredLists},
	{"scattered-puts", "puts all over the store", 64, scatteredPuts},
}

func storedPods() int { return int(*storeGB * 1e9 / float64(*dayBytes)) }

func namespaceOf(pod int) string { return fmt.Sprintf("%sspace-%03d/", podPrefix, pod%namespaces) }

// Neighbours in number are far apart in their order.
func podKey(pod int) string { return fmt.Sprintf("%spod-%08d", namespaceOf(pod), pod) }

func jsonText(length int) string {
	var text []byte
	for len(text) < length {
		text = fmt.Appendf(text, `{"uid":"%016x","ready":true},`, rand.Uint64())
	}
	return string(text[:length])
}

func podValues() func() string {
	fill := bench.RandomBytes
	if *putsJSON {
		fill = jsonText
	}
	pool := fill(poolBytes + *dayBytes)
	return func() string { return pool[rand.Intn(poolBytes):][:*dayBytes] }
}

// Puts the pods from first up to end, in transactions of about 100 kB.
func writePods(clients []*clientv3.Client, first, end int) {
	writeValues(clients, first, end, podValues())
}

func writeValues(clients []*clientv3.Client, first, end int, value func() string) {
	var taken atomic.Int64
	batch := min(100, max(1, 100_000 / *dayBytes))
	take := func() int { return first + int(taken.Add(1)-1)*batch }

	bench.Together(podWriters, func(writer int) {
		for from := take(); from < end; from = take() {
			var puts []clientv3.Op
			for pod := from; pod < min(from+batch, end); pod++ {
				puts = append(puts, clientv3.OpPut(podKey(pod), value()))
			}
			insist(func(ctx context.Context) error {
				return errorOf(clients[writer%len(clients)].Txn(ctx).Then(puts...).Commit())
			})
		}
	})
}

// Stores the workloads' own keys first, so that the pods push them out of any write buffer.
func (s *side) load() {
	ctx, began := context.Background(), time.Now()
	s.fill(ctx, objectKey, *objects, bench.RandomBytes(*objectBytes))
	s.fill(ctx, smallKey, *keys, bench.RandomBytes(*valueBytes))
	s.fill(ctx, largeKey, largeKeys, bench.RandomBytes(*largeBytes))

	step := max(1, loadStepBytes / *dayBytes)
	for first := 0; first < storedPods(); first += step {
		writePods([]*clientv3.Client{s.host(0)}, first, min(first+step, storedPods()))
		var mark *clientv3.PutResponse
		insist(func(ctx context.Context) (err error) {
			if mark, err = s.host(0).Put(ctx, "mark", ""); err != nil {
				return err
			}
			return errorOf(s.host(0).Compact(ctx, mark.Header.Revision))
		})
	}
	loaded := time.Now()

	s.awaitRest()
	s.awaitMembers(ctx)
	if count := outside.Must(s.host(0).Get(ctx, podPrefix, clientv3.WithPrefix(), clientv3.WithCountOnly())).Count; int(count) != storedPods() {
		panic(fmt.Sprintf("%s has %d of %d keys", s.name, count, storedPods()))
	}
	fmt.Printf("%s has loaded %s in %.0f s, and came to rest in %.0f s; one disk %s\n", s.name, bench.Size(*storeGB*1e9),
		loaded.Sub(began).Seconds(), time.Since(loaded).Seconds(), bench.Size(s.diskBytes(0)))
}

// Waits until the work that a load has left behind is done, but for at most five minutes.
func (s *side) awaitRest() {
	quietSeconds := 0
	for seconds := 0; seconds < 300 && quietSeconds < restSeconds; seconds++ {
		used := s.servers.Measure(func() { time.Sleep(time.Second) })
		quietSeconds++
		if used.ServerCPU >= used.Elapsed/3 || used.WrittenBytes >= 1e6 {
			quietSeconds = 0
		}
	}
}

// Moves the workloads that overwrite stored keys to the end. After them, the others would find
// those keys in a write buffer.
func readersFirst(workloads []workload) []workload {
	overwriters := []string{"puts", "puts+modest", "one-put", "stm", "mixed", "old-gets", "old-lists", "old-pages", "scattered-puts"}
	var first, last []workload
	for _, w := range workloads {
		if name, _, _ := strings.Cut(w.name, ":"); slices.Contains(overwriters, name) {
			last = append(last, w)
		} else {
			first = append(first, w)
		}
	}
	return append(first, last...)
}

// Like compare, on a large store. The sides run one after the other, since they would take each
// other's page cache.
func compareLarge(sides []*side, workloads []workload) (ok bool) {
	workloads = readersFirst(workloads)
	last := len(sides) - 1
	medians := make([][]bench.Result, len(sides))
	ok = true
	for at, s := range sides {
		s.start(len(sides) == 1)
		s.load()
		for _, w := range workloads {
			results := make([]bench.Result, *rounds)
			for round := range results {
				results[round] = s.measure(w, *rate)
			}
			median := bench.Median(results)
			fmt.Printf("%-17s %-6s %v\n", w.name, s.name, median)
			medians[at] = append(medians[at], median)
			isBaseline := at == last && last > 0
			ok = ok && (isBaseline || median.Failures.Errors == 0)
		}
		s.stop()
	}

	for at, s := range sides[:last] {
		var rows []bench.Row
		for number, w := range workloads {
			rows = append(rows, w.row(medians[at][number], medians[last][number]))
		}
		fmt.Print("\n", bench.Table(s.name, sides[last].name, rows, *rate > 0))
	}
	return ok
}

func scatteredGets(r *round) call {
	return func(caller int) error {
		key := podKey(rand.Intn(storedPods()))
		answer, err := r.host(caller).Get(r.ctx, key)
		if err == nil && (len(answer.Kvs) != 1 || len(answer.Kvs[0].Value) != *dayBytes) {
			return fmt.Errorf("%s has a wrong value", key)
		}
		return err
	}
}

func scatteredLists(r *round) call {
	const limit = 50
	return func(caller int) error {
		first := rand.Intn(namespaces)
		count := (storedPods() - first + namespaces - 1) / namespaces
		answer, err := r.host(caller).Get(r.ctx, namespaceOf(first), clientv3.WithPrefix(), clientv3.WithLimit(limit))
		if err == nil && (len(answer.Kvs) != min(limit, count) || int(answer.Count) != count) {
			return fmt.Errorf("a page has %d of %d keys, not %d of %d", len(answer.Kvs), answer.Count, min(limit, count), count)
		}
		return err
	}
}

func scatteredPuts(r *round) call {
	value := podValues()
	return func(caller int) error {
		return errorOf(r.host(caller).Put(r.ctx, podKey(rand.Intn(storedPods())), value()))
	}
}
