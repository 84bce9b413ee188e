//go:build etcd_client

// Measures Synod and etcd under faults, with etcd's own client: sites [FLAGS] SYNOD_DIRECTORY ETCD
// Only scripts/etcd-clients.sh can build this file, since it has that client's sources.
package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"outside/sites"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

type client struct{ *clientv3.Client }

func connect(endpoints []string, dial sites.Dialer) (sites.Client, error) {
	options := []grpc.DialOption{grpc.WithContextDialer(dial)}
	connected, err := clientv3.New(clientv3.Config{Endpoints: endpoints, DialOptions: options, Logger: zap.NewNop()})
	return client{connected}, err
}

func (c client) Put(ctx context.Context, key, value string) error {
	_, err := c.Client.Put(ctx, key, value)
	return err
}

func (c client) Keys(ctx context.Context, prefix string) (keys []string, err error) {
	answer, err := c.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return nil, err
	}
	for _, found := range answer.Kvs {
		keys = append(keys, string(found.Key))
	}
	return keys, nil
}

func main() {
	benchmark := sites.Benchmark{Connect: connect}
	flag.StringVar(&benchmark.Faults, "faults", sites.FaultNames(), "the faults that are measured")
	flag.Float64Var(&benchmark.Rate, "rate", 100, "calls a second at each of the two sites")
	flag.DurationVar(&benchmark.Length, "time", 8*time.Second, "the length of a fault")
	only := flag.String("store", "", "only Synod, or only etcd")
	flag.Parse()
	for _, store := range []sites.Store{sites.Synod(flag.Arg(0)), sites.Etcd(flag.Arg(1))} {
		if *only == "" || strings.EqualFold(*only, store.Name) {
			benchmark.Stores = append(benchmark.Stores, store)
		}
	}
	if flag.NArg() != 2 || len(benchmark.Stores) == 0 {
		flag.Usage()
		os.Exit(2)
	}
	if err := benchmark.Run(); err != nil {
		fmt.Fprintln(os.Stderr, "sites:", err)
		os.Exit(1)
	}
}
