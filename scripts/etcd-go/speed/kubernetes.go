//go:build etcd_client

// Runs the model of a Kubernetes cluster through etcd's client.

package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"outside/bench"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// An apiServer is a bench.Store that calls as Kubernetes does.
type apiServer struct{ client *clientv3.Client }

func objectOf(kv *mvccpb.KeyValue) bench.Object {
	if kv == nil {
		return bench.Object{}
	}
	return bench.Object{Key: kv.Key, Value: kv.Value, Version: kv.Version, Revision: kv.ModRevision}
}

func (a apiServer) Create(ctx context.Context, keys, values []string) (int64, error) {
	var puts []clientv3.Op
	for at, key := range keys {
		puts = append(puts, clientv3.OpPut(key, values[at]))
	}
	answer, err := a.client.Txn(ctx).Then(puts...).Commit()
	if err != nil {
		return 0, err
	}
	return answer.Header.Revision, nil
}

func (a apiServer) Update(ctx context.Context, key, value string, revision int64) (int64, error) {
	answer, err := guardedUpdate(ctx, a.client, key, value, revision)
	if err != nil {
		return 0, err
	}
	if !answer.Succeeded {
		return 0, fmt.Errorf("the guard of %s failed", key)
	}
	return answer.Header.Revision, nil
}

func (a apiServer) List(ctx context.Context, prefix, from string, limit int, revision int64) (bench.Page, error) {
	answer, err := a.client.Get(ctx, from, clientv3.WithRange(clientv3.GetPrefixRangeEnd(prefix)),
		clientv3.WithLimit(int64(limit)), clientv3.WithRev(revision))
	if err != nil {
		return bench.Page{}, err
	}
	page := bench.Page{Count: int(answer.Count), Revision: answer.Header.Revision}
	for _, kv := range answer.Kvs {
		page.Objects = append(page.Objects, objectOf(kv))
	}
	return page, nil
}

func (a apiServer) Watch(ctx context.Context, prefix string, after int64) (func() ([]bench.Event, error), error) {
	answers := a.client.Watch(clientv3.WithRequireLeader(ctx), prefix, clientv3.WithPrefix(), clientv3.WithRev(after+1),
		clientv3.WithPrevKV(), clientv3.WithCreatedNotify())
	next := func() (events []bench.Event, err error) {
		answer, isOpen := <-answers
		if !isOpen {
			return nil, errors.New("the watch has ended")
		}
		for _, event := range answer.Events {
			events = append(events, bench.Event{Object: objectOf(event.Kv), Previous: objectOf(event.PrevKv)})
		}
		return events, answer.Err()
	}
	return next, errorOf(next())
}

func (a apiServer) Compact(ctx context.Context, revision int64) error {
	return errorOf(a.client.Compact(ctx, revision))
}

func (a apiServer) Snapshot(ctx context.Context) (io.ReadCloser, error) {
	return a.client.Snapshot(ctx)
}
func (a apiServer) Close() error { return a.client.Close() }

// A scenario is a benchmark of Kubernetes. The sides run it one after the other, on new clusters.
type scenario struct {
	name, title string
	pods        int
	run         func(bench.Kubernetes, bench.Subject) (rows []string, err error)
}

var allScenarios = []scenario{
	{"steady", "a Kubernetes cluster of 5,000 nodes, and then multiples of its rates", 30_000, bench.Kubernetes.Steady},
	{"restart", "beside those rates, three API servers list all pods, and a snapshot is saved", 150_000, bench.Kubernetes.Restart},
}

func (one scenario) sizes() bench.Kubernetes {
	if *pods > 0 {
		one.pods = int(*pods)
	}
	return bench.Kubernetes{Scale: *scale, Pods: one.pods, PodBytes: *podBytes, NodeBytes: *nodeBytes, Page: *page,
		Length: *steadyLength, Step: *stepLength, Steps: int(*steps), CompactEvery: *compactEvery}
}

// Reports whether all sides passed.
func (one scenario) compare(sides []*side) (ok bool) {
	ok = true
	var table []string
	fmt.Printf("%s: %s\n", one.name, one.title)
	for _, s := range sides {
		s.start(len(sides) == 1)
		connect := func(host int) bench.Store { return apiServer{s.connect(host)} }
		rows, err := one.run(one.sizes(), bench.Subject{Name: s.name, Servers: s.servers, Connect: connect})
		s.stop()
		if table = append(table, rows...); err != nil {
			fmt.Printf("%-6s FAILED %s: %v\n", s.name, one.name, err)
			ok = false
		} else {
			fmt.Printf("%-6s passed the checks of %s\n", s.name, one.name)
		}
	}
	fmt.Print("\n", bench.KubernetesTable(table), "\n")
	return ok
}
