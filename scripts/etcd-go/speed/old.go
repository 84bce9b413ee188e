//go:build etcd_client

// Ranges at an old revision.

package main

import (
	"fmt"
	"math/rand"
	"outside/bench"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const oldPage = 100 // keys

// The workloads that "-cases old" measures.
var oldWorkloads = []workload{
	{"old-lists", fmt.Sprintf("a prefix of %d keys at a revision %s puts ago", shortList, bench.Commas(oldEvents)), 16, oldLists},
	{"old-pages", fmt.Sprintf("a page of %d keys at a revision %s puts ago", oldPage, bench.Commas(oldEvents)), 8, oldPages},
}

// Reads a range that had count keys at a revision, of which so many are sent.
func (r *round) readOld(host int, revision int64, key string, sent, count int, options ...clientv3.OpOption) error {
	answer, err := r.host(host).Get(r.ctx, key, append(options, clientv3.WithRev(revision))...)
	if err != nil {
		return err
	}
	if int(answer.Count) != count {
		return fmt.Errorf("the count is %d, not %d", answer.Count, count)
	}
	for _, kv := range answer.Kvs {
		if kv.ModRevision > revision {
			return fmt.Errorf("a range at revision %d has a value of revision %d", revision, kv.ModRevision)
		}
	}
	return checkValues(answer.Kvs, sent, r.value)
}

func oldGets(r *round) call {
	revision := r.makeHistory(smallKey)
	return func(caller int) error { return r.readOld(caller, revision, randomKey(smallKey), 1, 1) }
}

func oldLists(r *round) call {
	revision := r.makeHistory(smallKey)
	return func(caller int) error {
		first := rand.Intn(*keys) / shortList * shortList
		key, count := fmt.Sprintf(smallKey, first), min(shortList, *keys-first)
		return r.readOld(caller, revision, key[:len(key)-1], count, count, clientv3.WithPrefix())
	}
}

func oldPages(r *round) call {
	revision := r.makeHistory(smallKey)
	return func(caller int) error {
		first := rand.Intn(*keys)
		return r.readOld(caller, revision, fmt.Sprintf(smallKey, first), min(oldPage, *keys-first), *keys-first,
			clientv3.WithRange(clientv3.GetPrefixRangeEnd("k/")), clientv3.WithLimit(oldPage))
	}
}
