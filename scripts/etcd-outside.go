// Replaces the cluster of etcd's own integration tests: scripts/etcd-clients.sh lays this file over theirs.
// A new server is started for each cluster, by the program that OUTSIDE names, and each member's connections lead to it.
package integration

import (
	"bufio"
	"io"
	"net"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
)

// The server of each member.
var outside = map[*member]string{}

// The process of each cluster.
var servers = map[*ClusterV3]*exec.Cmd{}

// NewClusterV3 starts a server, and makes members that are doors to it, with a client for each.
func NewClusterV3(t testing.TB, cfg *ClusterConfig) *ClusterV3 {
	cfg.UseGRPC = true
	clus := &ClusterV3{cluster: NewClusterByConfig(t, cfg)}
	// Not in a member's directory: that is removed when the member ends.
	data, err := os.MkdirTemp("", "outside")
	if err != nil {
		t.Fatal(err)
	}
	address, peer := free(t), "http://"+free(t)
	server := exec.Command(os.Getenv("OUTSIDE"), "--name", "m", "--data-dir", data,
		"--listen-client-urls", "http://"+address, "--advertise-client-urls", "http://"+address,
		"--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer, "--initial-cluster", "m="+peer)
	// It ends with this test, however that ends.
	server.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	output, err := server.StdoutPipe()
	if err == nil {
		err = server.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	lines := bufio.NewScanner(output)
	for lines.Scan() && !strings.HasPrefix(lines.Text(), "ready to serve") {
	}
	go io.Copy(io.Discard, output)
	servers[clus] = server
	for _, m := range clus.Members {
		outside[m] = address
		go lead(m.grpcListener, address)
		if cfg.SkipCreatingClient {
			continue
		}
		client, err := NewClientV3(m)
		if err != nil {
			t.Fatalf("cannot create client: %v", err)
		}
		clus.clients = append(clus.clients, client)
	}
	return clus
}

// An address that nobody uses. The listeners of members are on other sockets.
func free(t testing.TB) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	return listener.Addr().String()
}

func lead(from net.Listener, to string) {
	for {
		in, err := from.Accept()
		if err != nil {
			return
		}
		out, err := net.Dial("tcp", to)
		if err != nil {
			in.Close()
			continue
		}
		join := func(to, from net.Conn) {
			io.Copy(to, from)
			to.Close()
			from.Close()
		}
		go join(in, out)
		go join(out, in)
	}
}

// Close closes a member's door. The server goes on, as the rest of a cluster would.
func (m *member) Close() {
	if m.grpcBridge != nil {
		m.grpcBridge.Close()
		m.grpcBridge = nil
	}
	m.grpcListener.Close()
	for _, listener := range append(m.PeerListeners, m.ClientListeners...) {
		listener.Close()
	}
}

// Restart opens the door again.
func (m *member) Restart(t testing.TB) error {
	err := m.listenGRPC()
	if err == nil {
		go lead(m.grpcListener, outside[m])
	}
	return err
}

// Terminate closes the door for good.
func (m *member) Terminate(t testing.TB) {
	m.Close()
	os.RemoveAll(m.DataDir)
}

// WaitLeader names a member: all doors are equal.
func (c *cluster) WaitLeader(t testing.TB) int { return 0 }

// Terminate ends clients, doors and the server.
func (c *ClusterV3) Terminate(t testing.TB) {
	for _, client := range c.clients {
		if client == nil {
			continue
		}
		if err := client.Close(); err != nil {
			t.Error(err)
		}
	}
	servers[c].Process.Kill()
	servers[c].Wait()
	for _, m := range c.Members {
		m.Terminate(t)
	}
}
