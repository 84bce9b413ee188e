//go:build etcd_client

// Starts, fills and stops the cluster of one store, and connects to it.

package main

import (
	"context"
	"fmt"
	"io/fs"
	"net"
	"os"
	"outside"
	"outside/bench"
	"path/filepath"
	"strings"
	"syscall"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

// A side is one of the stores that are compared.
type side struct {
	name, program string
	isFloor       bool            // it stores nothing, and its answers are canned
	config        clientv3.Config // what all its clients share
	cluster       *outside.Cluster
	servers       bench.Servers
	clients       map[int]*clientv3.Client // by host
	filled        map[string]bool          // the formats of the keys that are stored
	rounds        int
}

// The program of a member, and its first flags.
func (s *side) command() (string, []string) {
	// Synod ignores the first flag. The quota is far above what any case stores.
	program, flags := s.program, []string{"--snapshot-count=10000", fmt.Sprint("--quota-backend-bytes=", int64(64<<30))}
	if outside.Must(os.Stat(program)).IsDir() {
		program, flags = filepath.Join(program, "synod-gateway"), []string{"--like-etcd"}
	}
	return program, flags
}

// Starts a new cluster. If it is the only one, its processes are named, for a profiler.
func (s *side) start(isAlone bool) {
	program, flags := s.command()
	*s = side{name: s.name, program: s.program, isFloor: s.isFloor, clients: map[int]*clientv3.Client{}, filled: map[string]bool{}}
	switch {
	case s.isFloor:
		s.cluster = outside.StartFloor(program, *members)
	case *secure:
		issued := outside.Must(issueCertificates())
		s.config.TLS = issued.client
		s.cluster = outside.Start(program, *members, "https", append(flags, issued.flags...)...)
		s.requireLogins()
	default:
		s.cluster = outside.Start(program, *members, "http", flags...)
	}
	for _, process := range s.cluster.Processes {
		s.servers = append(s.servers, process.Pid)
	}
	for host := 0; host < *hosts; host++ {
		s.clients[host] = s.connect(host)
	}
	if isAlone {
		fmt.Printf("%s serves at %s: %v\n", s.name, strings.Join(s.cluster.Addresses, ","), s.servers)
	}
}

// Turns authentication on. Later clients log in as a user who may read and write all keys.
func (s *side) requireLogins() {
	const user, role, password = "caller", "all-keys", "benchmark"
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	admin := s.connect(0)
	defer admin.Close()
	for name, role := range map[string]string{"root": "root", user: role} {
		outside.Must(admin.RoleAdd(ctx, role))
		outside.Must(admin.UserAdd(ctx, name, password))
		outside.Must(admin.UserGrantRole(ctx, name, role))
	}
	outside.Must(admin.RoleGrantPermission(ctx, role, "\x00", "\x00", clientv3.PermissionType(clientv3.PermReadWrite)))
	outside.Must(admin.AuthEnable(ctx))
	if errorOf(admin.Put(ctx, "anonymous", "")) == nil {
		panic(s.name + " accepts a put without a login")
	}
	s.config.Username = user
	s.config.Password = password
}

// Connects to all members.
func (s *side) connect(host int) *clientv3.Client {
	return outside.Must(s.dial(context.Background(), host, s.cluster.Addresses...))
}

// Connects to some members from an address of the host's own, since Synod tells callers apart by
// their addresses.
func (s *side) dial(ctx context.Context, host int, addresses ...string) (*clientv3.Client, error) {
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, byte(host/250), byte(2+host%250))}}
	dial := func(ctx context.Context, to string) (net.Conn, error) { return dialer.DialContext(ctx, "tcp", to) }
	config := s.config
	config.Context = ctx
	config.Endpoints = addresses
	config.DialOptions = []grpc.DialOption{grpc.WithContextDialer(dial)}
	config.Logger = zap.NewNop()
	return clientv3.New(config)
}

func (s *side) host(number int) *clientv3.Client { return s.clients[number%*hosts] }

func (s *side) stop() {
	for _, client := range s.clients {
		client.Close()
	}
	// The data is thrown away, and an orderly stop of etcd waits for seconds.
	kill(s.servers.Processes())
	s.cluster.Stop()
}

// The size of a member's files.
func (s *side) diskBytes(member int) (bytes float64) {
	filepath.Walk(s.cluster.Directory(member), func(_ string, file fs.FileInfo, err error) error {
		if err == nil {
			bytes += float64(file.Size())
		}
		return nil
	})
	return bytes
}

func kill(processes []int) {
	for _, pid := range processes {
		syscall.Kill(pid, syscall.SIGKILL)
	}
}

// Stores a value under so many numbered keys, unless they are there.
func (s *side) fill(ctx context.Context, format string, count int, value string) {
	if s.isFloor || s.filled[format] {
		return
	}
	s.filled[format] = true
	var puts []clientv3.Op
	for number := 0; number < count; number++ {
		puts = append(puts, clientv3.OpPut(fmt.Sprintf(format, number), value))
		if len(puts) == 100 || (len(puts)+1)*len(value) > 1e6 || number == count-1 {
			outside.Must(s.host(0).Txn(ctx).Then(puts...).Commit())
			puts = nil
		}
	}
	s.awaitMembers(ctx)
}

// Returns when every member has applied all writes, so that serializable reads find them.
func (s *side) awaitMembers(ctx context.Context) {
	for _, address := range s.cluster.Addresses {
		client := outside.Must(s.dial(ctx, 0, address))
		outside.Must(client.Get(ctx, "any"))
		client.Close()
	}
}
