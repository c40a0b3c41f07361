// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"context"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	_ "embed"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/base/child"
	"github.com/distorch/distorch/internal/base/netns"
)

const (
	// readyWithin is for each component, on a machine that others use as well.
	readyWithin = 5 * time.Minute
	services    = "10.96.0.0/24"
	kubernetes  = "10.96.0.1" // the API server's Service
)

//go:embed stages.yaml
var podStages []byte

// cluster is a control plane with its nodes.
type cluster struct {
	options
	keep       bool // its folder stays
	network    *netns.Network
	host       *netns.Host // of the control plane; nil: loopback
	address    string
	token      string
	kubeconfig string
	procs      []*child.Process
	workers    []*kubelet
	imported   string // distorch's image, by the name that the nodes have it under
}

// start starts a control plane and its nodes, and waits until they are ready.
func start(ctx context.Context, o options) (_ *cluster, err error) {
	c := &cluster{options: o, keep: o.dir != "", address: "127.0.0.1", token: rand.Text()}
	if c.keep {
		if c.dir, err = filepath.Abs(o.dir); err == nil {
			err = os.Mkdir(c.dir, 0o755)
		}
	} else {
		c.dir, err = os.MkdirTemp("", "distorch-kube-")
	}
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, c.close())
		}
	}()
	if c.network, err = hosts(o.kubelets); err != nil {
		return nil, err
	}
	if c.network != nil {
		c.host = c.network.Hosts()[0]
		c.address = c.host.Addr().String()
	}
	if err := c.controlPlane(ctx); err != nil {
		return nil, err
	}
	if err := c.commands(); err != nil {
		return nil, err
	}
	if o.nodes > 0 {
		if err := c.play(ctx); err != nil {
			return nil, err
		}
	}
	if o.kubelets > 0 {
		if err := c.runPods(ctx); err != nil {
			return nil, err
		}
	}
	if o.nodes+o.kubelets > 0 {
		if err := errors.Join(c.disks(ctx), c.ready(ctx)); err != nil {
			return nil, err
		}
	}
	return c, nil
}

// port is one that nobody listens on.
func (c *cluster) port(ctx context.Context) (int, error) {
	var l net.Listener
	var err error
	if c.host != nil {
		l, err = c.host.Listen(ctx, "tcp", net.JoinHostPort(c.address, "0"))
	} else {
		l, err = new(net.ListenConfig).Listen(ctx, "tcp", "127.0.0.1:0")
	}
	if err != nil {
		return 0, err
	}
	defer l.Close()
	_, port, err := net.SplitHostPort(l.Addr().String())
	if err != nil {
		return 0, err
	}
	return strconv.Atoi(port)
}

// controlPlane starts etcd, the API server, the controller manager and the scheduler.
func (c *cluster) controlPlane(ctx context.Context) error {
	var ports [5]int
	for i := range ports {
		var err error
		if ports[i], err = c.port(ctx); err != nil {
			return err
		}
	}
	at := func(i int) string { return net.JoinHostPort(c.address, strconv.Itoa(ports[i])) }
	if err := c.credentials(at(2)); err != nil {
		return err
	}
	etcd, peer := "http://"+at(0), "http://"+at(1)
	if err := c.run(ctx, "etcd", "--data-dir=etcd", "--unsafe-no-fsync", "--listen-client-urls="+etcd, "--advertise-client-urls="+etcd,
		"--listen-peer-urls="+peer, "--initial-advertise-peer-urls="+peer, "--initial-cluster=default="+peer); err != nil {
		return err
	}
	if err := c.answers(ctx, etcd+"/health"); err != nil {
		return err
	}
	api := []string{
		"--etcd-servers=" + etcd, "--bind-address=" + c.address, "--advertise-address=" + c.address, fmt.Sprintf("--secure-port=%d", ports[2]),
		"--cert-dir=pki", "--token-auth-file=tokens.csv", "--authorization-mode=Node,RBAC", "--allow-privileged=true",
		"--service-cluster-ip-range=" + services, "--service-account-issuer=https://kubernetes.default.svc",
		"--service-account-key-file=accounts.pub", "--service-account-signing-key-file=accounts.key",
		"--kubelet-preferred-address-types=InternalIP",
		"--feature-gates=WatchList=false", // lists by watching, which kwok prefers, need an etcd of 3.5
	}
	if c.host == nil { // a loopback address cannot be an endpoint
		api = append(api, "--endpoint-reconciler-type=none")
	}
	if err := c.run(ctx, "kube-apiserver", api...); err != nil {
		return err
	}
	if err := c.answers(ctx, "https://"+at(2)+"/readyz"); err != nil {
		return err
	}
	if err := c.run(ctx, "kube-controller-manager", "--kubeconfig="+c.kubeconfig, "--bind-address="+c.address, fmt.Sprintf("--secure-port=%d", ports[3]),
		"--leader-elect=false", "--service-account-private-key-file=accounts.key", "--root-ca-file=pki/apiserver.crt", "--cert-dir=controllers"); err != nil {
		return err
	}
	if err := c.run(ctx, "kube-scheduler", "--kubeconfig="+c.kubeconfig, "--bind-address="+c.address, fmt.Sprintf("--secure-port=%d", ports[4]),
		"--leader-elect=false", "--cert-dir=scheduler"); err != nil {
		return err
	}
	return errors.Join(c.answers(ctx, "https://"+at(3)+"/healthz"), c.answers(ctx, "https://"+at(4)+"/healthz"))
}

// credentials writes the service accounts' keys, the administrator's token and a
// kubeconfig.
func (c *cluster) credentials(api string) error {
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		return err
	}
	public, err := x509.MarshalPKIXPublicKey(&key.PublicKey)
	if err != nil {
		return err
	}
	c.kubeconfig = filepath.Join(c.dir, "kubeconfig")
	for name, text := range map[string][]byte{
		"accounts.key": pem.EncodeToMemory(&pem.Block{Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(key)}),
		"accounts.pub": pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: public}),
		"tokens.csv":   fmt.Appendf(nil, "%s,admin,admin,\"system:masters\"\n", c.token),
		"stages.yaml":  podStages,
		"kubeconfig": fmt.Appendf(nil, `apiVersion: v1
kind: Config
clusters: [{name: test, cluster: {server: "https://%s", certificate-authority: %s}}]
users: [{name: admin, user: {token: %s}}]
contexts: [{name: test, context: {cluster: test, user: admin}}]
current-context: test
`, api, filepath.Join(c.dir, "pki", "apiserver.crt"), c.token),
	} {
		if err := os.WriteFile(filepath.Join(c.dir, name), text, 0o600); err != nil {
			return err
		}
	}
	return nil
}

// run starts a component in the control plane's network.
func (c *cluster) run(ctx context.Context, name string, args ...string) error {
	_, err := c.launch(c.host, c.dir, name, exec.CommandContext(context.WithoutCancel(ctx), c.programs.path(name), args...))
	return err
}

const stopWithin = 10 * time.Second

// launch starts cmd on host, or on loopback if host is nil. Its output goes to NAME.log in dir.
func (c *cluster) launch(host *netns.Host, dir, name string, cmd *exec.Cmd) (*child.Process, error) {
	var start func(*exec.Cmd) error
	if host != nil {
		start = host.Start
	}
	cmd.Dir = dir
	p, err := child.Start(name, cmd, filepath.Join(dir, name+".log"), start)
	if err == nil {
		c.procs = append(c.procs, p)
	}
	return p, err
}

// answers waits until a URL answers with 200; the error of a component that has ended
// is that component's.
func (c *cluster) answers(ctx context.Context, url string) error {
	transport := &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}} // our own child, asked whether it is up
	if c.host != nil {
		transport.DialContext = c.host.Dial
	}
	defer transport.CloseIdleConnections()
	client := &http.Client{Transport: transport, Timeout: 10 * time.Second}
	return c.until(ctx, url+" answers", func(ctx context.Context) (bool, string) {
		req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
		if err != nil {
			return false, err.Error()
		}
		req.Header.Set("Authorization", "Bearer "+c.token)
		resp, err := client.Do(req)
		if err != nil {
			return false, err.Error()
		}
		resp.Body.Close()
		return resp.StatusCode == http.StatusOK, resp.Status
	})
}

// until asks again and again whether something is so, for readyWithin; what it last saw is in the error.
func (c *cluster) until(ctx context.Context, what string, is func(context.Context) (bool, string)) error {
	ctx, cancel := context.WithTimeout(ctx, readyWithin)
	defer cancel()
	tick := time.NewTicker(100 * time.Millisecond)
	defer tick.Stop()
	for {
		so, seen := is(ctx)
		if so {
			return nil
		}
		for _, p := range c.procs {
			if err := p.Exit(); err != nil {
				return err
			}
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("%s: not after %v; last: %s", what, readyWithin, seen)
		case <-tick.C:
		}
	}
}

// ready waits until all nodes are: those, too, whose kubelet has not told of itself yet.
func (c *cluster) ready(ctx context.Context) error {
	return c.until(ctx, "nodes ready", func(ctx context.Context) (bool, string) {
		out, err := c.call(ctx, "", "kubectl", "get", "nodes", `--output=jsonpath={.items[*].status.conditions[?(@.type=="Ready")].status}`)
		if err != nil {
			return false, err.Error()
		}
		n := strings.Count(out, "True")
		return n == c.nodes+c.kubelets, fmt.Sprintf("%d of %d", n, c.nodes+c.kubelets)
	})
}

// commands writes what a shell needs: a file env to source, with kubectl, helm and crictl's
// like on its PATH. In a network of its own each of them enters that.
func (c *cluster) commands() error {
	bin := filepath.Join(c.dir, "bin")
	if err := os.Mkdir(bin, 0o755); err != nil {
		return err
	}
	enter := ""
	if c.host != nil {
		enter = fmt.Sprintf("nsenter --net=/proc/%d/ns/net ", c.procs[0].PID())
	}
	for _, name := range []string{"kubectl", "helm"} {
		script := fmt.Sprintf("#!/bin/sh\nexec %senv KUBECONFIG='%s' '%s' \"$@\"\n", enter, c.kubeconfig, c.programs.path(name))
		if err := os.WriteFile(filepath.Join(bin, name), []byte(script), 0o755); err != nil {
			return err
		}
	}
	env := fmt.Sprintf("export KUBECONFIG='%s' PATH='%s':\"$PATH\"\n", c.kubeconfig, bin)
	return os.WriteFile(filepath.Join(c.dir, "env"), []byte(env), 0o600)
}

// call runs kubectl or helm and gives what it printed.
func (c *cluster) call(ctx context.Context, stdin, name string, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, filepath.Join(c.dir, "bin", name), args...)
	cmd.Env = append(os.Environ(), "HOME="+c.dir)
	cmd.Stdin = strings.NewReader(stdin)
	var out, complaint strings.Builder
	cmd.Stdout, cmd.Stderr = &out, &complaint
	err := cmd.Run()
	said := strings.TrimSpace(out.String())
	if err != nil {
		err = fmt.Errorf("%s %s: %w\n%s", name, strings.Join(args, " "), err, strings.TrimSpace(said+"\n"+complaint.String()))
	}
	return said, err
}

// close ends everything, containers first and then the last one started first.
func (c *cluster) close() error {
	err := c.endPods()
	for _, p := range slices.Backward(c.procs) {
		_ = p.Stop(stopWithin) // a component that has to be killed is no failure
	}
	if c.network != nil {
		err = errors.Join(err, c.network.Close())
	}
	if !c.keep {
		err = errors.Join(err, os.RemoveAll(c.dir))
	}
	return err
}
