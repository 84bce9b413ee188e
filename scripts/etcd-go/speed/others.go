//go:build etcd_client

// The second group of workloads: the other calls that deployments make.

package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand"
	"outside"
	"outside/bench"
	"strconv"
	"sync/atomic"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	txnSize     = 16 // operations
	shortList   = 10 // keys
	oldEvents   = 3000
	watchedKeys = 1000
	largeKeys   = 16
	largeKey    = "blobs/%08d"
)

// The workloads that "-cases others" measures.
func otherWorkloads() []workload {
	total := bench.Size(float64(*objects * *objectBytes))
	return []workload{
		{"one-serializable", "serializable gets, one caller", 1, serializableGets},
		{"whole-prefix", "one unpaginated list of " + total, 2, wholePrefix},
		{"old-gets", "gets at a revision " + bench.Commas(oldEvents) + " puts ago", 16, oldGets},
		{"watch-churn", "creating and cancelling a watch", 32, watchChurn},
		{"read-txn", fmt.Sprintf("a transaction of %d gets", txnSize), 32, readTxns},
		{"renewals", "single renewals of a lease", 64, renewals},
		{"one-put", "puts, one caller", 1, puts},
		{"one-get", "linearizable gets, one caller", 1, gets},
		{"serializable", "serializable gets", 128, serializableGets},
		{"short-lists", fmt.Sprintf("listing a prefix of %d keys", shortList), 32, shortLists},
		{"keys-only", "listing " + bench.Commas(*objects) + " keys without values", 3, keysOnly},
		{"paginated", "listing " + total + " in pages, at one revision", 2, paginated},
		{"last-key", "the last of " + bench.Commas(*keys) + " keys, by a descending range", 8, lastKey},
		{"write-txn", fmt.Sprintf("a transaction of %d puts", txnSize), 32, writeTxns},
		{"put-delete", "putting a key and deleting it", 64, putDelete},
		{"prefix-delete", fmt.Sprintf("putting %d keys and deleting their prefix", txnSize), 16, prefixDelete},
		{"large-gets", "gets of " + bench.Size(float64(*largeBytes)), 8, largeGets},
		{"key-watchers", "puts to " + bench.Commas(watchedKeys) + " keys with a watcher each", 64, keyWatchers},
		{"replay", "a watch that replays " + bench.Commas(oldEvents) + " events", 4, replay},
		{"time-to-live", "a lease's time to live, with its key", 32, timeToLive},
		{"status", "the list of members and, without logins, a member's status", 8, status},
		{"connections", "a new connection for each get", 8, connections},
	}
}

// Checks the number of keys in an answer, and that each has this value.
func checkValues(kvs []*mvccpb.KeyValue, count int, value string) error {
	if len(kvs) != count {
		return fmt.Errorf("an answer has %d keys, not %d", len(kvs), count)
	}
	for _, kv := range kvs {
		if string(kv.Value) != value {
			return fmt.Errorf("%s has a wrong value", kv.Key)
		}
	}
	return nil
}

// Reads a range that must have so many keys, each with this value.
func (r *round) read(client *clientv3.Client, key string, count int, value string, options ...clientv3.OpOption) error {
	answer, err := client.Get(r.ctx, key, options...)
	if err != nil {
		return err
	}
	return checkValues(answer.Kvs, count, value)
}

// Makes oldEvents puts to random keys of a format, and returns the revision before them.
func (r *round) makeHistory(format string) int64 {
	const writers = 100
	before := outside.Must(r.host(0).Put(r.ctx, "mark", "")).Header.Revision
	failures := make([]error, writers)
	bench.Together(writers, func(writer int) {
		for done := 0; done < oldEvents/writers && failures[writer] == nil; done++ {
			failures[writer] = r.put(0, randomKey(format))
		}
	})
	outside.Must(0, errors.Join(failures...))
	return before
}

func serializableGets(r *round) call {
	return func(caller int) error {
		return r.read(r.host(caller), randomKey(smallKey), 1, r.value, clientv3.WithSerializable())
	}
}

func wholePrefix(r *round) call {
	value := bench.RandomBytes(*objectBytes)
	return func(caller int) error {
		return r.read(r.host(caller), "objects/", *objects, value, clientv3.WithPrefix())
	}
}

func watchChurn(r *round) call {
	// The client closes a stream with its last watch, so one watch of each host stays.
	for host := 0; host < *hosts; host++ {
		r.watch(host, func(int64) {})
	}
	return func(caller int) error {
		ctx, cancel := context.WithCancel(r.ctx)
		defer cancel()
		answer := <-r.host(caller).Watch(ctx, fmt.Sprintf("w/%08d", rand.Intn(1e6)), clientv3.WithCreatedNotify())
		if answer.Err() == nil && !answer.Created {
			return errors.New("a watch wasn't created")
		}
		return answer.Err()
	}
}

func readTxns(r *round) call {
	return func(caller int) error {
		gets := make([]clientv3.Op, txnSize)
		for at := range gets {
			gets[at] = clientv3.OpGet(randomKey(smallKey))
		}
		answer, err := r.host(caller).Txn(r.ctx).Then(gets...).Commit()
		if err != nil {
			return err
		}
		kvs := make([]*mvccpb.KeyValue, 0, txnSize)
		for _, one := range answer.Responses {
			kvs = append(kvs, one.GetResponseRange().GetKvs()...)
		}
		return checkValues(kvs, txnSize, r.value)
	}
}

// Grants a lease that lasts until the round has ended.
func (r *round) grant() *clientv3.LeaseGrantResponse {
	lease := outside.Must(r.host(0).Grant(r.ctx, 60+int64(length.Seconds())))
	r.cleanup = append(r.cleanup, func() error { return errorOf(r.host(0).Revoke(r.ctx, lease.ID)) })
	return lease
}

func renewals(r *round) call {
	lease := r.grant()
	return func(caller int) error {
		answer, err := r.host(caller).KeepAliveOnce(r.ctx, lease.ID)
		if err == nil && answer.TTL != lease.TTL {
			return fmt.Errorf("a lease of %d s is renewed for %d s", lease.TTL, answer.TTL)
		}
		return err
	}
}

// The keys of a list differ in their last digit.
func shortLists(r *round) call {
	return func(caller int) error {
		first := rand.Intn(*keys) / shortList * shortList
		key := fmt.Sprintf(smallKey, first)
		return r.read(r.host(caller), key[:len(key)-1], min(shortList, *keys-first), r.value, clientv3.WithPrefix())
	}
}

func keysOnly(r *round) call {
	return func(caller int) error {
		return r.read(r.host(caller), "objects/", *objects, "", clientv3.WithPrefix(), clientv3.WithKeysOnly())
	}
}

func paginated(r *round) call {
	value := bench.RandomBytes(*objectBytes)
	return func(caller int) error {
		var revision int64
		from := "objects/"
		for rest := *objects; rest > 0; rest -= *page {
			answer, err := r.host(caller).Get(r.ctx, from, clientv3.WithRange(clientv3.GetPrefixRangeEnd("objects/")),
				clientv3.WithLimit(int64(*page)), clientv3.WithRev(revision))
			if err != nil {
				return err
			}
			if err := checkValues(answer.Kvs, min(rest, *page), value); err != nil {
				return err
			}
			if int(answer.Count) != rest {
				return fmt.Errorf("a page counts %d objects, not %d", answer.Count, rest)
			}
			if revision == 0 {
				revision = answer.Header.Revision
			}
			from = string(answer.Kvs[len(answer.Kvs)-1].Key) + "\x00"
		}
		return nil
	}
}

func lastKey(r *round) call {
	last := fmt.Sprintf(smallKey, *keys-1)
	return func(caller int) error {
		answer, err := r.host(caller).Get(r.ctx, "k/", clientv3.WithLastKey()...)
		if err == nil && (len(answer.Kvs) != 1 || string(answer.Kvs[0].Key) != last) {
			return fmt.Errorf("the last key isn't %s", last)
		}
		return err
	}
}

// Puts txnSize keys under a prefix, in one transaction.
func (r *round) putMany(host int, prefix string) error {
	puts := make([]clientv3.Op, txnSize)
	for at := range puts {
		puts[at] = clientv3.OpPut(prefix+strconv.Itoa(at), r.value)
	}
	answer, err := r.host(host).Txn(r.ctx).Then(puts...).Commit()
	if err == nil && len(answer.Responses) != txnSize {
		return fmt.Errorf("%d puts have %d answers", txnSize, len(answer.Responses))
	}
	return err
}

// Deletes a range that must have so many keys.
func (r *round) delete(host int, key string, count int64, options ...clientv3.OpOption) error {
	answer, err := r.host(host).Delete(r.ctx, key, options...)
	if err == nil && answer.Deleted != count {
		return fmt.Errorf("%d keys are deleted, not %d", answer.Deleted, count)
	}
	return err
}

func writeTxns(r *round) call {
	return func(caller int) error { return r.putMany(caller, fmt.Sprintf("txn/%d/", caller)) }
}

func putDelete(r *round) call {
	return func(caller int) error {
		key := r.prefix + strconv.Itoa(caller)
		return errors.Join(r.put(caller, key), r.delete(caller, key, 1))
	}
}

func prefixDelete(r *round) call {
	return func(caller int) error {
		prefix := fmt.Sprintf("%s%d/", r.prefix, caller)
		return errors.Join(r.putMany(caller, prefix), r.delete(caller, prefix, txnSize, clientv3.WithPrefix()))
	}
}

func largeGets(r *round) call {
	value := bench.RandomBytes(*largeBytes)
	r.fill(r.ctx, largeKey, largeKeys, value)
	return func(caller int) error {
		return r.read(r.host(caller), fmt.Sprintf(largeKey, rand.Intn(largeKeys)), 1, value)
	}
}

func keyWatchers(r *round) call {
	var unheard atomic.Int64
	for number := 0; number < watchedKeys; number++ {
		r.watchKey(number, r.prefix+strconv.Itoa(number), func(int64) { unheard.Add(-1) })
	}
	r.expectEvents(&unheard)
	return func(caller int) error {
		err := r.put(caller, r.prefix+strconv.Itoa(rand.Intn(watchedKeys)))
		if err == nil {
			unheard.Add(1)
		}
		return err
	}
}

func replay(r *round) call {
	before := r.makeHistory(r.prefix + "%08d")
	// As in watchChurn, these keep the streams open.
	for host := 0; host < *hosts; host++ {
		r.watch(host, func(int64) {})
	}
	return func(caller int) error {
		ctx, cancel := context.WithTimeout(r.ctx, eventTimeout)
		defer cancel()
		last := before
		heard := 0
		for answer := range r.host(caller).Watch(ctx, r.prefix, clientv3.WithPrefix(), clientv3.WithRev(before+1)) {
			if err := answer.Err(); err != nil {
				return err
			}
			for _, event := range answer.Events {
				if event.Kv.ModRevision <= last || string(event.Kv.Value) != r.value {
					return fmt.Errorf("a wrong event of revision %d follows revision %d", event.Kv.ModRevision, last)
				}
				last = event.Kv.ModRevision
			}
			if heard += len(answer.Events); heard == oldEvents {
				return nil
			}
		}
		return fmt.Errorf("a watch replayed %d events, not %d", heard, oldEvents)
	}
}

func timeToLive(r *round) call {
	lease := r.grant()
	outside.Must(r.host(0).Put(r.ctx, r.prefix, r.value, clientv3.WithLease(lease.ID)))
	r.awaitMembers(r.ctx)
	return func(caller int) error {
		answer, err := r.host(caller).TimeToLive(r.ctx, lease.ID, clientv3.WithAttachedKeys())
		if err == nil && (answer.TTL <= 0 || answer.GrantedTTL != lease.TTL || len(answer.Keys) != 1) {
			return fmt.Errorf("a lease of %d s with one key has %d of %d s and %d keys", lease.TTL, answer.TTL, answer.GrantedTTL, len(answer.Keys))
		}
		return err
	}
}

func status(r *round) call {
	return func(caller int) error {
		client := r.host(caller)
		list, err := client.MemberList(r.ctx)
		if err == nil && len(list.Members) != *members {
			return fmt.Errorf("%d of %d members are listed", len(list.Members), *members)
		}
		// With logins, etcd tells its status only to root.
		if err != nil || *secure {
			return err
		}
		// The client's own Status would open a connection for each call.
		member, err := etcdserverpb.NewMaintenanceClient(client.ActiveConnection()).Status(r.ctx, &etcdserverpb.StatusRequest{})
		if err == nil && member.Leader == 0 {
			return errors.New("a member knows no leader")
		}
		return err
	}
}

// A closed connection keeps its port for a minute, so the calls are spread over many addresses.
func connections(r *round) call {
	const addresses = 250
	return func(caller int) error {
		client, err := r.dial(r.ctx, rand.Intn(addresses), r.cluster.Addresses[caller%*members])
		if err != nil {
			return err
		}
		defer client.Close()
		return r.read(client, randomKey(smallKey), 1, r.value)
	}
}
