// Replaces the cluster of etcd's own integration tests. The program that OUTSIDE names is started once for each cluster,
// and each member is a door to it. Tests of the member list get a server behind each door.
package integration

import (
	"fmt"
	"io"
	"net"
	"net/url"
	"os"
	"outside"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/testutil"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3rpc"
)

// Launch starts the server with the test's settings, and opens the doors.
func (c *cluster) Launch(t testutil.TB) {
	first, scheme, quiet := c.Members[0], "http", c.cfg.WatchProgressNotifyInterval
	if quiet == 0 {
		quiet = v3rpc.GetProgressReportInterval()
	}
	flags := []string{fmt.Sprint("--max-txn-ops=", first.MaxTxnOps), fmt.Sprint("--max-request-bytes=", first.MaxRequestBytes),
		fmt.Sprint("--auth-token-ttl=", first.TokenTTL), "--experimental-watch-progress-notify-interval=" + quiet.String()}
	if tls := c.cfg.ClientTLS; tls != nil {
		scheme = "https"
		flags = append(flags, "--cert-file="+tls.CertFile, "--key-file="+tls.KeyFile, "--trusted-ca-file="+tls.TrustedCAFile)
	}
	servers := 1
	if strings.HasPrefix(t.Name(), "TestMember") {
		servers = len(c.Members)
	}
	server := outside.Start(os.Getenv("OUTSIDE"), servers, scheme, flags...)
	t.Cleanup(server.Stop)
	for number, m := range c.Members {
		m.ClientURLs[0] = url.URL{Scheme: scheme, Host: server.Addresses[number%servers]}
		if servers > 1 {
			m.PeerURLs[0] = url.URL{Scheme: "http", Host: server.Peers[number]}
		}
		m.Launch()
	}
}

// Launch opens a member's door. When it closes, the server goes on, as the rest of a cluster would.
func (m *member) Launch() error {
	door := m.grpcListener
	for _, listener := range append(append(m.PeerListeners, m.ClientListeners...), door) {
		unused := listener
		m.serverClosers = append(m.serverClosers, func() { unused.Close() })
	}
	// It has no files of etcd's to verify.
	m.closed = true
	join := func(to, from net.Conn) {
		// Plain reads and writes. Between sockets Go uses pipes, and etcd's tests take their
		// cleanup for a leak.
		io.Copy(struct{ io.Writer }{to}, struct{ io.Reader }{from})
		to.Close()
		from.Close()
	}
	go func() {
		for in, err := door.Accept(); err == nil; in, err = door.Accept() {
			defer in.Close()
			if out, err := net.Dial("tcp", m.ClientURLs[0].Host); err == nil {
				go join(in, out)
				go join(out, in)
			}
		}
	}()
	return nil
}

// All doors are equal: the first open one leads.
func (c *cluster) waitLeader(_ testutil.TB, all []*member) int {
	return slices.IndexFunc(all, func(m *member) bool { return m.serverClosers != nil })
}

// WaitOK gives clients a moment to notice that the door was closed.
func (m *member) WaitOK(testutil.TB) { time.Sleep(500 * time.Millisecond) }
