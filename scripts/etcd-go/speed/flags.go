//go:build etcd_client

// The command line: flags, cases and sides.

package main

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"outside/bench"
	"slices"
	"strconv"
	"strings"
	"time"
)

var (
	cases    = flag.String("cases", "put:64,put:1024,get:64,get:1024", "what is measured, each as NAME or NAME:CALLERS")
	chosen   = flag.String("sides", "", "only these sides, in this order; the last one is the baseline (default all)")
	engine   = flag.String("engine", "", "Synod's engine: memory or disk")
	length   = flag.Duration("time", 2*time.Second, "the length of a round")
	rate     = flag.Float64("rate", 0, "plan so many calls a second, and count latency from the planned start")
	fraction = flag.Float64("load", 0, "like -rate, with this fraction of what the baseline reaches in a first round")
	garbage  = flag.Int("gogc", 100, "GOGC of the client alone")
	secure   = flag.Bool("secure", false, "mutual TLS for clients and peers, and callers that log in as an ordinary user")
	storeGB  = flag.Float64("store-gb", 0, "before the workloads, load so many GB in values of -day-bytes")
	floor    = flag.String("floor", "", "a program with canned answers, as one more side of gets, kube-lists and fan-out")

	settleLength = flag.Duration("settle", 15*time.Second, "idle, names: the time between the last write and the measurement")
	idleLength   = flag.Duration("idle", 30*time.Second, "idle: the length of the measurement")

	members     = positive("members", 3, "members of each cluster")
	rounds      = positive("rounds", 3, "rounds of each case; the median is told")
	hosts       = positive("hosts", 4, "loopback addresses that the callers come from")
	keys        = positive("keys", 1000, "keys of puts, gets and swaps")
	valueBytes  = positive("value-bytes", 256, "the size of their values")
	objects     = positive("objects", 10_000, "objects that are listed and counted")
	objectBytes = positive("object-bytes", 2048, "the size of those objects")
	page        = positive("page", 500, "objects in a page of a list")
	updateBytes = positive("update-bytes", 4096, "the size of a value in kube-updates")
	largeBytes  = positive("large-bytes", 100_000, "the size of a value in large and large-gets")
	watchers    = positive("watchers", 400, "watchers in fan-out")
	names       = positive("names", 2000, "clients in the case names")

	heartbeatCallers = positive("heartbeat-callers", 768, "threads: the number of callers")
	heartbeatBytes   = positive("heartbeat-bytes", 870, "threads: the size of a value")

	dayKeys    = positive("day-keys", 300_000, "day: the keys of the store")
	dayBytes   = positive("day-bytes", 5000, "day: the size of their values")
	overwrites = flag.Uint("overwrites", 0, "day: how often the store is overwritten and compacted at the end")

	scale        = flag.Float64("scale", 1, "steady, restart: multiplies all counts and rates")
	pods         = flag.Uint("pods", 0, "steady, restart: the number of pods (default 30000 and 150000)")
	podBytes     = positive("pod-bytes", 10_000, "steady, restart: the size of a pod")
	nodeBytes    = positive("node-bytes", 15_000, "steady, restart: the size of a node")
	compactEvery = flag.Duration("compact-every", 150*time.Second, "steady, restart: the time between compactions")
	steadyLength = flag.Duration("steady", 320*time.Second, "steady: the time at the real rates")
	steps        = flag.Uint("steps", 5, "steady: the steps of the search for the highest rates")
	stepLength   = flag.Duration("step", 20*time.Second, "steady: the length of a step; restart: the time before the restart")
)

// A count is the value of a flag that must be at least 1.
type count int

func (c *count) String() string { return strconv.Itoa(int(*c)) }

func (c *count) Set(text string) error {
	number, err := strconv.Atoi(text)
	if err != nil || number < 1 {
		return errors.New("give a whole number, at least 1")
	}
	*c = count(number)
	return nil
}

func positive(name string, value int, usage string) *int {
	flag.Var((*count)(&value), name, usage)
	return &value
}

func allWorkloads() []workload {
	return slices.Concat(mainWorkloads(), otherWorkloads(), oldWorkloads, scatteredWorkloads, modestWorkloads, plainWorkloads)
}

func usage() {
	fmt.Fprint(os.Stderr, "Usage: scripts/etcd-clients.sh speed [FLAGS] [NAME=PROGRAM]...\n\n",
		"The sides are those named here, then Synod and etcd. A PROGRAM takes etcd's flags, or is a directory\n",
		"with a build of Synod.\n\nCases, with their callers:\n")
	for _, w := range allWorkloads() {
		fmt.Fprintf(os.Stderr, "  %-22s %s\n", fmt.Sprint(w.name, ":", w.callers), w.title)
	}
	fmt.Fprintf(os.Stderr, "  %-22s %s\n", "workloads", "the cases from puts to large")
	fmt.Fprintf(os.Stderr, "  %-22s %s\n", "others", "the cases from one-serializable to connections")
	fmt.Fprintf(os.Stderr, "  %-22s %s\n", "old", "old-lists and old-pages")
	fmt.Fprintf(os.Stderr, "  %-22s %s\n", "scattered", "the cases whose names begin so; they need -store-gb")
	fmt.Fprintf(os.Stderr, "  %-22s %s\n", "all", "workloads, and the cases with a modest caller")
	fmt.Fprintf(os.Stderr, "  %-22s %s\n", "idle", "the servers' CPU and disk writes at rest")
	fmt.Fprintf(os.Stderr, "  %-22s %s\n", "threads", "each thread's CPU time per guarded update, and the ceiling that the busiest one sets")
	fmt.Fprintf(os.Stderr, "  %-22s %s\n", "names", "the servers' memory and descriptors, with a certificate name for each client")
	fmt.Fprintf(os.Stderr, "  %-22s %s\n", "written", "a member's bytes to disk for each byte put, in a store of the day's size")
	fmt.Fprintf(os.Stderr, "  %-22s %s\n", "day", "a large store is loaded, counted, listed and saved, and members restart and are replaced")
	for _, one := range allScenarios {
		fmt.Fprintf(os.Stderr, "  %-22s %s\n", one.name, one.title)
	}
	fmt.Fprint(os.Stderr, "\nFlags:\n")
	flag.PrintDefaults()
}

// Ends the program after a wrong command line.
func refuse(format string, values ...any) {
	fmt.Fprintf(os.Stderr, "speed: "+format+"; -help lists the cases and flags\n", values...)
	os.Exit(2)
}

func parseCases() (workloads []workload, scenarios []scenario, others []func([]*side)) {
	all := allWorkloads()
	for _, one := range strings.Split(*cases, ",") {
		name, callers, hasCallers := strings.Cut(one, ":")
		at := slices.IndexFunc(all, func(w workload) bool { return w.name == name })
		scenarioAt := slices.IndexFunc(allScenarios, func(s scenario) bool { return s.name == one })
		switch {
		case scenarioAt >= 0:
			scenarios = append(scenarios, allScenarios[scenarioAt])
		case strings.HasPrefix(one, "scattered") && storedPods() < 1:
			refuse("%s needs -store-gb", one)
		case one == "scattered":
			workloads = append(workloads, scatteredWorkloads...)
		case one == "old":
			workloads = append(workloads, oldWorkloads...)
		case one == "workloads":
			workloads = append(workloads, mainWorkloads()...)
		case one == "others":
			workloads = append(workloads, otherWorkloads()...)
		case one == "idle":
			others = append(others, compareIdle)
		case one == "threads":
			others = append(others, compareThreads)
		case one == "names":
			others = append(others, compareNames)
		case one == "written":
			others = append(others, compareWritten)
		case one == "day":
			others = append(others, compareDays)
		case one == "all":
			workloads = append(append(workloads, mainWorkloads()...), modestWorkloads...)
		case at < 0:
			refuse("there is no case %q", one)
		default:
			w := all[at]
			w.name = one
			if hasCallers && (*count)(&w.callers).Set(callers) != nil {
				refuse("%q needs a number of callers, at least 1", one)
			}
			workloads = append(workloads, w)
		}
	}
	return workloads, scenarios, others
}

func parseSides() (sides []*side) {
	for _, argument := range flag.Args() {
		name, program, _ := strings.Cut(argument, "=")
		if _, err := os.Stat(program); err != nil {
			refuse("%q isn't NAME=PROGRAM with a path that exists, and flags must come first", argument)
		}
		sides = append(sides, &side{name: name, program: program})
	}
	if len(sides) == 0 {
		refuse("name a side")
	}
	if *chosen == "" {
		return sides
	}
	var some []*side
	for _, name := range strings.Split(*chosen, ",") {
		at := slices.IndexFunc(sides, func(s *side) bool { return s.name == name })
		if at < 0 {
			refuse("there is no side %q", name)
		}
		some = append(some, &side{name: name, program: sides[at].program})
	}
	return some
}

func checkFlags(scenarios []scenario) {
	switch {
	case min(*length, *steadyLength, *stepLength, *compactEvery) <= 0 || !(*scale > 0):
		refuse("-time, -steady, -step, -compact-every and -scale must be positive")
	case *idleLength <= 0 || *settleLength < 0:
		refuse("-idle must be positive, and -settle can't be negative")
	case *floor != "" && (*secure || min(*page, *objects) != floorPage || *valueBytes != 256 || *objectBytes != 2048):
		refuse("the floor has no TLS and fixed answers, so -floor needs the default sizes and no -secure")
	case *secure && slices.ContainsFunc(scenarios, func(one scenario) bool { return one.name == "restart" }):
		refuse("restart saves a snapshot, which the user of -secure may not do")
	case !(*storeGB >= 0) || (*storeGB > 0 && (*fraction > 0 || *floor != "" || *secure)):
		refuse("-store-gb needs a positive number, and none of -load, -floor and -secure")
	case *rate < 0 || *fraction < 0 || (*rate > 0 && *fraction > 0):
		refuse("give either -rate or -load, with a positive number")
	case min(*podBytes, *nodeBytes) < bench.StampBytes || max(*podBytes, *nodeBytes) > bench.MaxObjectBytes:
		refuse("-pod-bytes and -node-bytes must be between %d and %d", bench.StampBytes, bench.MaxObjectBytes)
	case !slices.Contains([]string{"", "memory", "disk"}, *engine):
		refuse("there is no engine %q", *engine)
	}
	for _, one := range scenarios {
		if needed, free := one.sizes().DiskBytes(*members), bench.FreeDisk(os.TempDir()); needed > free/2 {
			refuse("%s needs about %s, which is more than half of the %s that are free in %s: give fewer -pods or -members",
				one.name, bench.Size(needed), bench.Size(free), os.TempDir())
		}
	}
}
