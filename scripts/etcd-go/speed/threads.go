//go:build etcd_client

// Measures each server thread's CPU time per guarded update. A thread can use one core at most, so
// the busiest thread limits the throughput of a host with many cores.

package main

import (
	"cmp"
	"debug/buildinfo"
	"fmt"
	"os"
	"outside/bench"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"
)

// How many of the busiest threads are printed.
const shownThreads = 12

// A thread is the CPU time of one thread of a member.
type thread struct {
	member int
	name   string
	cpu    time.Duration
}

// Threads by their directories in /proc.
type threadTimes map[string]thread

// Reads the CPU time that each running thread has used since its start.
func readThreads(servers bench.Servers) threadTimes {
	threads := threadTimes{}
	for member := range servers {
		for _, pid := range servers[member : member+1].Processes() {
			directories, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*", pid))
			for _, directory := range directories {
				// A thread may end at any moment, and is then left out.
				name, _ := os.ReadFile(directory + "/comm")
				statistics, _ := os.ReadFile(directory + "/schedstat")
				var nanoseconds int64
				if _, err := fmt.Sscan(string(statistics), &nanoseconds); err == nil {
					threads[directory] = thread{member, strings.TrimSpace(string(name)), time.Duration(nanoseconds)}
				}
			}
		}
	}
	return threads
}

// Adds what each thread has used between two readings.
func (t threadTimes) addDifference(before, after threadTimes) {
	for directory, one := range after {
		one.cpu += t[directory].cpu - before[directory].cpu
		t[directory] = one
	}
}

func (t threadTimes) busiestFirst() (all []thread) {
	for _, one := range t {
		all = append(all, one)
	}
	slices.SortFunc(all, func(a, b thread) int { return cmp.Compare(b.cpu, a.cpu) })
	return all
}

// The sides run one after the other, on new clusters.
func compareThreads(sides []*side) {
	for _, s := range sides {
		s.start(len(sides) == 1)
		s.measureThreads()
		s.stop()
	}
}

// Sums all rounds but the first, which warms up the servers.
func (s *side) measureThreads() {
	var used threadTimes
	var updates atomic.Int64
	heartbeats := workload{"threads", "heartbeats", *heartbeatCallers, func(r *round) call {
		update := updatesOfSize(r, *heartbeatBytes)
		awaitEvents := r.finish
		before := readThreads(s.servers)
		r.finish = func() error {
			err := awaitEvents()
			used.addDifference(before, readThreads(s.servers))
			return err
		}
		return func(caller int) error {
			updates.Add(1)
			return update(caller)
		}
	}}
	measure := func(rounds int) (result bench.Result, serverMicroseconds float64) {
		used = threadTimes{}
		updates.Store(0)
		var results []bench.Result
		for len(results) < rounds {
			earlier := updates.Load()
			one := s.measure(heartbeats, *rate)
			if one.Failures.Errors > 0 {
				panic(fmt.Sprintf("%d updates failed on %s, the first with: %v", one.Failures.Errors, s.name, one.Failures.Err))
			}
			results = append(results, one)
			serverMicroseconds += one.ServerCPU * float64(updates.Load()-earlier)
		}
		return bench.Median(results), serverMicroseconds
	}

	measure(1)
	result, serverMicroseconds := measure(*rounds)
	fmt.Printf("threads %-6s %v\n", s.name, result)

	// Go moves goroutines between threads, so a thread's time says nothing about a Go program's limit.
	if _, err := buildinfo.ReadFile(s.program); err == nil {
		fmt.Printf("threads %-6s is written in Go, so its threads have no fixed jobs and aren't listed\n", s.name)
		return
	}
	printThreads(s.name, used.busiestFirst(), serverMicroseconds, float64(updates.Load()))
}

// The total comes from the processes' clocks, so it includes the threads that have ended.
func printThreads(side string, threads []thread, totalMicroseconds, updates float64) {
	if len(threads) == 0 || threads[0].cpu == 0 {
		panic("/proc/PID/task/*/schedstat has no CPU times; the case threads needs a kernel with CONFIG_SCHED_INFO")
	}
	ceiling := func(one thread) string { return bench.Commas(int(updates/one.cpu.Seconds()/1000+0.5) * 1000) }
	perUpdate := func(one thread) float64 { return one.cpu.Seconds() * 1e6 / updates }

	fmt.Printf("\n| thread of %s | member | CPU per update, µs | updates/s that would fill a core |\n|---|---|---|---|\n", side)
	total := totalMicroseconds / updates
	rest := total
	for _, one := range threads[:min(len(threads), shownThreads)] {
		if one.cpu > 0 {
			fmt.Printf("| %s | m%d | %.1f | %s |\n", one.name, one.member, perUpdate(one), ceiling(one))
			rest -= perUpdate(one)
		}
	}
	fmt.Printf("| other threads | all | %.1f | |\n| total | all | %.1f | |\n\n", max(rest, 0), total)

	busiest := threads[0]
	fmt.Printf("threads %-6s the busiest thread is %q, with %.1f us per update: an estimated ceiling of %s updates a second\n\n",
		side, busiest.name, perUpdate(busiest), ceiling(busiest))
}
