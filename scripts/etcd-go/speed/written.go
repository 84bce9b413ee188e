//go:build etcd_client

// Measures the bytes that a member writes to its disk for each byte put.

package main

import (
	"context"
	"flag"
	"fmt"
	"math/rand"
	"outside/bench"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	trickleBytesPerSecond = 50_000
	// So many rounds make a whole cycle of the disk engine's merges.
	bulkRounds = 3
)

var (
	trickleLength = flag.Duration("trickle", 20*time.Minute, "written: how long 50 KB/s are put; a short time misses the large merges")
	putsJSON      = flag.Bool("json", false, "written, day: values that can be compressed to half, instead of random ones")
)

// Loads the day's keys, overwrites them in bulk, and then in a trickle.
func compareWritten(sides []*side) {
	value := podValues()
	for _, s := range sides {
		s.start(len(sides) == 1)
		writeAll := func() { writeValues([]*clientv3.Client{s.host(0)}, 0, *dayKeys, value) }
		writeAll()
		s.awaitRest()

		s.reportWritten("in bulk", bulkRounds**dayKeys, func() {
			for round := 0; round < bulkRounds; round++ {
				writeAll()
			}
			// The merges that were put off count too.
			s.awaitRest()
		})

		interval := time.Duration(*dayBytes) * time.Second / trickleBytesPerSecond
		if puts := int(*trickleLength / interval); puts > 0 {
			s.reportWritten("in a trickle", puts, func() { s.trickle(puts, interval, value) })
		}
		s.stop()
	}
}

func (s *side) trickle(puts int, interval time.Duration, value func() string) {
	began := time.Now()
	for put := 1; put <= puts; put++ {
		insist(func(ctx context.Context) error {
			return errorOf(s.host(0).Put(ctx, podKey(rand.Intn(*dayKeys)), value()))
		})
		time.Sleep(time.Until(began.Add(time.Duration(put) * interval)))
	}
}

func (s *side) reportWritten(how string, puts int, work func()) {
	written := float64(s.servers.Measure(work).WrittenBytes) / float64(*members)
	put := float64(puts * *dayBytes)
	fmt.Printf("written %-6s %-12s %5.1f bytes for each of %s put\n", s.name, how, written/put, bench.Size(put))
}
