//go:build etcd_client

// Measures programs that take etcd's flags, in turns, with etcd's own client: speed [FLAGS] NAME=PROGRAM...
// tests/bench/README.md describes the methods.
package main

import (
	"flag"
	"fmt"
	"os"
	"os/signal"
	"outside"
	"outside/bench"
	"runtime/debug"
	"sync"
	"syscall"
)

func main() {
	flag.Usage = usage
	flag.Parse()
	workloads, scenarios, others := parseCases()
	sides := parseSides()
	checkFlags(scenarios)
	if *engine != "" {
		os.Setenv("SYNOD_ENGINE", *engine)
	}
	debug.SetGCPercent(*garbage)

	// All files are in one directory, which every way out removes.
	scratch := outside.Must(os.MkdirTemp("", "speed"))
	os.Setenv("TMPDIR", scratch)
	var exiting sync.Mutex
	exit := func(reason any) {
		exiting.Lock()
		kill(bench.Descendants(os.Getpid()))
		os.RemoveAll(scratch)
		if reason == nil {
			os.Exit(0)
		}
		fmt.Fprintln(os.Stderr, "speed:", reason)
		os.Exit(1)
	}
	defer func() { exit(recover()) }()
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	signal.Ignore(syscall.SIGPIPE)
	go func() { exit(<-signals) }()
	go func() { exit(bench.AwaitShortage(scratch)) }()

	measure := compare
	if *storeGB > 0 {
		measure = compareLarge
	}
	ok := len(workloads) == 0 || measure(sides, workloads)
	for _, one := range others {
		one(sides)
	}
	for _, one := range scenarios {
		ok = one.compare(sides) && ok
	}
	if !ok {
		exit("there were errors")
	}
}
