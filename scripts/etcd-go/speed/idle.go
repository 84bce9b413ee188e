//go:build etcd_client

// Measures what clusters cost at rest.

package main

import (
	"context"
	"fmt"
	"outside/bench"
	"time"
)

// All sides rest at the same time, on new clusters that have taken some writes and have no clients.
func compareIdle(sides []*side) {
	for _, s := range sides {
		s.start(len(sides) == 1)
		defer s.stop()
		s.fill(context.Background(), smallKey, *keys, bench.RandomBytes(*valueBytes))
		for _, client := range s.clients {
			client.Close()
		}
		clear(s.clients)
	}
	time.Sleep(*settleLength)
	used := make([]bench.Usage, len(sides))
	bench.Together(len(sides), func(at int) {
		used[at] = sides[at].servers.Measure(func() { time.Sleep(*idleLength) })
	})
	// A member that has died would look cheap.
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	cpu := func(at int) float64 { return 1000 * used[at].ServerCPU.Seconds() / used[at].Elapsed.Seconds() }
	for at, s := range sides {
		s.awaitMembers(ctx)
		fmt.Printf("idle %-6s %.1f ms of CPU a second; %s bytes to disk in %v\n", s.name, cpu(at), bench.Commas(int(used[at].WrittenBytes)), *idleLength)
	}
	last := len(sides) - 1
	for at, s := range sides[:last] {
		fmt.Printf("idle %s / %s: CPU %.2f\n", s.name, sides[last].name, cpu(at)/cpu(last))
	}
}
