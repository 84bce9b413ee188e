package sites

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

const (
	clientPort = 2379
	// How long a cluster may take to start, and a process to become ready or to stop.
	startTimeout = 30 * time.Second
)

// A process is one server program on a host.
type process struct {
	host      *host
	name      string
	arguments []string
	port      int
	readyPath string // answers 200 once the process serves
	leads     string // the line of its metrics while it leads, if it ever can
	log       string
	running   *exec.Cmd
	ended     chan struct{}
}

// A cluster is one store on five hosts, with a client's host at each of the two large sites.
type cluster struct {
	*network
	servers, clients []*host
	processes        []*process
	folder           string
}

// A Store is one of the two that are compared.
type Store struct {
	Name string
	// Starts the processes, and brings the leader to the first site.
	start func(*cluster) error
}

func newCluster(store Store, hasDisks bool) (*cluster, error) {
	network, hosts, err := newNetwork([]int{siteA, siteA, siteB, siteB, siteWitness, siteA, siteB}, hasDisks)
	if err != nil {
		return nil, err
	}
	c := &cluster{network: network, servers: hosts[:5], clients: hosts[5:]}
	if c.folder, err = os.MkdirTemp("", "sites"); err == nil {
		err = store.start(c)
	}
	if err != nil {
		c.stop()
		return nil, fmt.Errorf("%w; the logs are in %s", err, c.folder)
	}
	return c, nil
}

func (c *cluster) add(p process) {
	p.log = filepath.Join(c.folder, p.name+".log")
	c.processes = append(c.processes, &p)
}

// Kills all processes. Their data and logs stay.
func (c *cluster) stop() {
	forAll(c.processes, func(p *process) error { return p.stop(syscall.SIGKILL) })
	c.close()
}

// Synod runs the programs in this directory. The witness has only an acceptor.
func Synod(directory string) Store {
	return Store{"Synod", func(c *cluster) error {
		file, text := filepath.Join(c.folder, "cluster.toml"), "name = \"sites\"\n"
		command := func(program string, arguments ...string) []string {
			return append([]string{filepath.Join(directory, program), "--cluster", file, "--insecure"}, arguments...)
		}
		for _, h := range c.servers {
			for index, role := range []string{"acceptor", "proposer", "learner"} {
				if h.site == siteWitness && role != "acceptor" {
					continue
				}
				p := process{host: h, name: fmt.Sprint(role[:1], h.id), port: 7101 + 100*index, readyPath: "/readyz"}
				p.arguments = command("synod-"+role, "--id", fmt.Sprint(h.id))
				text += fmt.Sprintf("[[%ss]]\nid = %d\naddress = %q\nsite = %q\n", role, h.id, p.address(), siteNames[h.site])
				if role == "proposer" {
					text += fmt.Sprintf("priority = %d\n", siteWitness-h.site)
					p.leads = "synod_proposer_leading 1"
				} else {
					p.arguments = append(p.arguments, "--data-dir", filepath.Join(c.folder, p.name))
				}
				c.add(p)
			}
			if h.site != siteWitness {
				p := process{host: h, name: fmt.Sprint("gateway", h.id), port: clientPort, readyPath: "/health"}
				p.arguments = command("synod-gateway", "--listen", p.address())
				c.add(p)
			}
		}
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			return err
		}
		// The second site's proposers start once there is a leader, which spares a handover.
		var early, late []*process
		for _, p := range c.processes {
			if p.leads != "" && p.host.site != siteA {
				late = append(late, p)
			} else {
				early = append(early, p)
			}
		}
		if err := forAll(early, (*process).start); err != nil {
			return err
		}
		form := &process{host: c.clients[siteA], arguments: command("synod", "admin", "form"), log: filepath.Join(c.folder, "form.log")}
		if err := form.start(); err != nil {
			return err
		}
		if <-form.ended; !form.running.ProcessState.Success() {
			return fmt.Errorf("synod admin form: %v", form.running.ProcessState)
		}
		if err := forAll(early, c.awaitReady); err != nil {
			return err
		}
		if err := forAll(late, (*process).start); err != nil {
			return err
		}
		return forAll(late, c.awaitReady)
	}}
}

// Etcd runs this program with its default timeouts. The witness is a full member without clients.
func Etcd(program string) Store {
	return Store{"etcd", func(c *cluster) error {
		var members []string
		for _, h := range c.servers {
			members = append(members, fmt.Sprintf("m%d=http://%s:2380", h.id, h.address))
		}
		for index, h := range c.servers {
			name, peer, _ := strings.Cut(members[index], "=")
			p := process{host: h, name: name, port: clientPort, readyPath: "/health", leads: "etcd_server_is_leader 1"}
			url := "http://" + p.address()
			p.arguments = []string{program, "--name", name, "--data-dir", filepath.Join(c.folder, name),
				"--listen-client-urls", url, "--advertise-client-urls", url, "--listen-peer-urls", peer,
				"--initial-advertise-peer-urls", peer, "--initial-cluster", strings.Join(members, ",")}
			c.add(p)
		}
		if err := forAll(c.processes, (*process).start); err != nil {
			return err
		}
		if err := forAll(c.processes, c.awaitReady); err != nil {
			return err
		}
		return await("the leader moves to the first member", func() error {
			var status struct {
				Header struct {
					ID string `json:"member_id"`
				}
			}
			text, err := c.ask(c.processes[0], "/v3/maintenance/status", "{}")
			if err == nil {
				err = json.Unmarshal([]byte(text), &status)
			}
			var leader *process
			if err == nil {
				leader, err = c.leader()
			}
			if err == nil {
				_, err = c.ask(leader, "/v3/maintenance/transfer-leadership", fmt.Sprintf(`{"targetID":%q}`, status.Header.ID))
			}
			return err
		})
	}}
}

// The addresses that the clients of a site call: those of its own two servers.
func (c *cluster) endpoints(site int) (addresses []string) {
	for _, p := range c.processes {
		if p.host.site == site && p.port == clientPort {
			addresses = append(addresses, p.address())
		}
	}
	return addresses
}

// Sends a process a GET from its own host, or a POST if there is a body.
func (c *cluster) ask(p *process, path, body string) (string, error) {
	dial := func(ctx context.Context, _, address string) (net.Conn, error) { return p.host.dial(ctx, address) }
	client := http.Client{Timeout: 3 * time.Second, Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}}
	request := func(url string) (*http.Response, error) {
		return client.Post(url, "application/json", strings.NewReader(body))
	}
	if body == "" {
		request = client.Get
	}
	response, err := request("http://" + p.address() + path)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s answers %s: %s", p.name, response.Status, text)
	}
	return string(text), err
}

func (c *cluster) awaitReady(p *process) error {
	return await(p.name+" becomes ready", func() error {
		_, err := c.ask(p, p.readyPath, "")
		return err
	})
}

func (c *cluster) leader() (*process, error) {
	for _, p := range c.processes {
		if p.leads != "" {
			if text, _ := c.ask(p, "/metrics", ""); strings.Contains(text, "\n"+p.leads+"\n") {
				return p, nil
			}
		}
	}
	return nil, fmt.Errorf("nobody leads")
}

// Repeats an attempt until it succeeds, for at most startTimeout.
func await(what string, attempt func() error) error {
	for end := time.Now().Add(startTimeout); ; time.Sleep(50 * time.Millisecond) {
		if err := attempt(); err == nil {
			return nil
		} else if time.Now().After(end) {
			return fmt.Errorf("waited %v until %s: %w", startTimeout, what, err)
		}
	}
}

func (p *process) address() string { return fmt.Sprintf("%s:%d", p.host.address, p.port) }

// Starts the process. It ends with this one, however that ends.
func (p *process) start() error {
	log, err := os.OpenFile(p.log, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	command, ended := exec.Command(p.arguments[0], p.arguments[1:]...), make(chan struct{})
	command.Env, command.Stdout, command.Stderr = []string{}, log, log
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := p.host.do(command.Start); err != nil {
		return err
	}
	p.running, p.ended = command, ended
	go func() {
		command.Wait()
		close(ended)
	}()
	return nil
}

// Sends a signal, and waits until the process has ended.
func (p *process) stop(signal syscall.Signal) error {
	if p.running == nil {
		return nil
	}
	p.running.Process.Signal(signal)
	select {
	case <-p.ended:
		return nil
	case <-time.After(startTimeout):
		return fmt.Errorf("%s doesn't end after the signal %q", p.name, signal)
	}
}
