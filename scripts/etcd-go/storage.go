// Replaces the etcd of Kubernetes' storage tests by the program that OUTSIDE names.
package testserver

import (
	"os"
	"outside"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	recorders "k8s.io/apiserver/pkg/storage/testing"
)

// RunEtcd starts a server for one test, and returns its client.
func RunEtcd(t testing.TB, wanted *embed.Config) *kubernetes.Client {
	var flags []string
	if wanted != nil {
		flags = []string{"--experimental-watch-progress-notify-interval", wanted.ExperimentalWatchProgressNotifyInterval.String()}
	}
	server := outside.Start(os.Getenv("OUTSIDE"), 1, "http", flags...)
	t.Cleanup(server.Stop)
	client := outside.Must(kubernetes.New(clientv3.Config{Endpoints: server.Addresses}))
	client.KV, client.Kubernetes = recorders.NewKVRecorder(client.KV), recorders.NewKubernetesRecorder(client.Kubernetes)
	return client
}
