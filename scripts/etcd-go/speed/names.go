//go:build etcd_client

// Measures what it costs if each client has a certificate name of its own, as nodes of Calico may.

package main

import (
	"context"
	"crypto/tls"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"outside"
	"outside/bench"
	"path/filepath"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// What the names mean to a cluster.
type standing string

const (
	loginsOff standing = "logins off"
	users     standing = "users"
	strangers standing = "no users"
)

const (
	sharedPrefix = "shared/"
	sharedKeys   = 100
	joiners      = 8 // clients that connect at the same time
)

func compareNames(sides []*side) {
	for _, as := range []standing{loginsOff, users, strangers} {
		for _, s := range sides {
			s.measureNames(as)
		}
	}
}

func nodeName(number int) string { return fmt.Sprint("node-", number) }

// Does the work for each name, and ends the program after an error.
func forEachName(work func(number int) error) {
	failures := make([]error, joiners)
	bench.Together(joiners, func(at int) {
		for number := at; number < *names && failures[at] == nil; number += joiners {
			failures[at] = work(number)
		}
	})
	outside.Must(0, errors.Join(failures...))
}

// Each client connects to one member of a new cluster, lists and watches some keys, and keeps a key
// alive with a lease. The figures are sums over the members.
func (s *side) measureNames(as standing) {
	issued := outside.Must(issueCertificates())
	program, flags := s.command()
	s.cluster = outside.Start(program, *members, "https", append(flags, issued.flags...)...)
	s.servers = nil
	for _, process := range s.cluster.Processes {
		s.servers = append(s.servers, process.Pid)
	}
	defer s.stop()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
	defer cancel()

	connect := func(name string, number int) *clientv3.Client {
		own := outside.Must(issueTo(pkix.Name{CommonName: name}, issued.authority))
		named := side{config: clientv3.Config{TLS: &tls.Config{RootCAs: issued.client.RootCAs, Certificates: []tls.Certificate{*own}}}}
		client := outside.Must(named.dial(ctx, number, s.cluster.Addresses[number%*members]))
		context.AfterFunc(ctx, func() { client.Close() })
		return client
	}
	root := connect("root", 0)
	prepareNames(ctx, root, as)

	watches := make([]clientv3.WatchChan, *names)
	forEachName(func(number int) (err error) {
		watches[number], err = join(ctx, connect(nodeName(number), number), nodeName(number), as)
		return err
	})
	time.Sleep(*settleLength)
	var memory bench.Memory
	used := s.servers.Measure(func() { memory = s.servers.PeakMemory(func() { time.Sleep(*length) }) })
	descriptors := 0
	for _, pid := range s.servers.Processes() {
		descriptors += len(outside.Must(filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))))
	}

	// Watches and leases that have ended would look cheap.
	outside.Must(root.Put(ctx, sharedPrefix+"last", ""))
	forEachName(func(number int) error {
		response := <-watches[number]
		own, err := root.Get(ctx, nodeName(number))
		if isServed := as != strangers; err == nil && ((len(response.Events) == 1) != isServed || (own.Count == 1) != isServed) {
			return fmt.Errorf("%s: %s has %d events and %d keys", s.name, nodeName(number), len(response.Events), own.Count)
		}
		return err
	})
	fmt.Printf("names %-10s %-6s %v; %s descriptors; %.0f ms of CPU a second\n",
		as, s.name, memory, bench.Commas(descriptors), 1000*used.ServerCPU.Seconds()/used.Elapsed.Seconds())
}

func prepareNames(ctx context.Context, root *clientv3.Client, as standing) {
	for number := 0; number < sharedKeys; number++ {
		outside.Must(root.Put(ctx, fmt.Sprint(sharedPrefix, number), bench.RandomBytes(*valueBytes)))
	}
	if as == loginsOff {
		return
	}

	addUser := func(name, role string) error {
		_, err := root.UserAddWithOptions(ctx, name, "", &clientv3.UserAddOptions{NoPassword: true})
		return errors.Join(err, errorOf(root.UserGrantRole(ctx, name, role)))
	}
	outside.Must(root.RoleAdd(ctx, "root"))
	outside.Must(root.RoleAdd(ctx, "node"))
	outside.Must(root.RoleGrantPermission(ctx, "node", "a", "z", clientv3.PermissionType(clientv3.PermReadWrite)))
	outside.Must(0, addUser("root", "root"))
	if as == users {
		forEachName(func(number int) error { return addUser(nodeName(number), "node") })
	}
	outside.Must(root.AuthEnable(ctx))
}

func join(ctx context.Context, client *clientv3.Client, name string, as standing) (clientv3.WatchChan, error) {
	_, listed := client.Get(ctx, sharedPrefix, clientv3.WithPrefix())
	watch := client.Watch(ctx, sharedPrefix, clientv3.WithPrefix())
	if as == strangers {
		if _, put := client.Put(ctx, name, ""); listed != rpctypes.ErrPermissionDenied || put != listed {
			return nil, fmt.Errorf("%s is no user, but its list has ended with %v, and its put with %v", name, listed, put)
		}
		return watch, nil
	}

	lease, err := client.Grant(ctx, 60)
	if err != nil {
		return nil, err
	}
	_, put := client.Put(ctx, name, "", clientv3.WithLease(lease.ID))
	return watch, errors.Join(listed, put, errorOf(client.KeepAlive(ctx, lease.ID)))
}
