// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/transport/identity"
)

// Web calls a cluster's HTTPS endpoint, at the next coordinator where one does not
// answer.
type Web struct {
	connection identity.Connection
	http       *http.Client
	at         atomic.Int64 // the address that answered last
}

const (
	tokenWithin = 10 * time.Second // from its making to the endpoint
	idleWeb     = 16               // connections
)

// Refusal is an answer that is no success.
type Refusal struct {
	Status  int
	Code    string
	Message string
	call    string
}

func (r *Refusal) Error() string {
	return fmt.Sprintf("%s: %d %s: %s", r.call, r.Status, r.Code, r.Message)
}

// Web makes a token and waits until the endpoint knows it.
func (c *Cluster) Web(ctx context.Context) (*Web, error) { return c.WebAs(ctx, "bench") }

// WebAs is Web for a client with the given name.
func (c *Cluster) WebAs(ctx context.Context, client string) (*Web, error) {
	line, err := c.Command(ctx, "token", "create", "--client", client)
	if err != nil {
		return nil, err
	}
	connection, err := identity.ParseConnection(string(line))
	if err != nil {
		return nil, err
	}
	pool := x509.NewCertPool()
	pool.AddCert(connection.CA)
	t := &http.Transport{
		TLSClientConfig: &tls.Config{RootCAs: pool, ServerName: identity.WebHost}, MaxIdleConnsPerHost: idleWeb,
		ReadBufferSize: 1 << 18, WriteBufferSize: 1 << 18,
	}
	if h := c.host(c.cfg.Client); h != nil {
		connection.Addresses = slices.DeleteFunc(connection.Addresses, func(a string) bool { // this machine's name is in none of its networks
			_, err := netip.ParseAddrPort(a)
			return err != nil
		})
		t.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
			conn, err := h.Dial(ctx, network, address)
			if tcp, ok := conn.(*net.TCPConn); ok { // a machine that is gone does not close it
				err = errors.Join(tcp.SetKeepAliveConfig(net.KeepAliveConfig{Enable: true, Idle: time.Second, Interval: time.Second, Count: 4}), lostAfter(tcp, 5*time.Second))
			}
			return conn, err
		}
	}
	w := &Web{connection: connection, http: &http.Client{Transport: t}}
	ctx, cancel := context.WithTimeout(ctx, tokenWithin)
	defer cancel()
	tick := time.NewTicker(10 * time.Millisecond)
	defer tick.Stop()
	for {
		if _, err = w.Call(ctx, "GET", "/v1", nil); err == nil {
			return w, nil
		}
		select {
		case <-ctx.Done():
			return nil, err
		case <-tick.C:
		}
	}
}

const askWithin = 3 * time.Second

// Deployment asks for one.
func (w *Web) Deployment(ctx context.Context, name string) (*Deployment, error) {
	ctx, cancel := context.WithTimeout(ctx, askWithin)
	defer cancel()
	out, err := w.Call(ctx, "GET", "/v1/deployments/"+name, nil)
	if err != nil {
		return nil, err
	}
	d := new(Deployment)
	return d, json.Unmarshal(out, d)
}

// Nodes are those that the cluster would use, each with the bytes of its devices
// that no plan counts on.
func (w *Web) Nodes(ctx context.Context) (map[string]int64, error) {
	ctx, cancel := context.WithTimeout(ctx, askWithin)
	defer cancel()
	out, err := w.Call(ctx, "GET", "/v1/nodes", nil)
	if err != nil {
		return nil, err
	}
	var all struct {
		Nodes []struct {
			Name, State string
			Devices     []struct{ Free int64 }
		}
	}
	if err := json.Unmarshal(out, &all); err != nil {
		return nil, err
	}
	free := map[string]int64{}
	for _, n := range all.Nodes {
		if n.State != "ready" {
			continue
		}
		free[n.Name] = 0
		for _, d := range n.Devices {
			free[n.Name] += d.Free
		}
	}
	return free, nil
}

// Close gives idle connections back.
func (w *Web) Close() { w.http.CloseIdleConnections() }

// Call is the body of an answer that is a success; others are a *Refusal. After one that is
// unavailable, and any other error, the next call goes to the next coordinator.
func (w *Web) Call(ctx context.Context, method, path string, body []byte) ([]byte, error) {
	at := w.at.Load()
	address := w.connection.Addresses[at%int64(len(w.connection.Addresses))]
	if method == http.MethodPost && len(w.connection.Addresses) > 1 {
		var end context.CancelFunc
		ctx, end = context.WithCancel(ctx)
		defer end()
		go w.watch(ctx, end, address)
	}
	return w.ask(ctx, at, address, method, path, body)
}

// frozen is the time in which a coordinator answers something, or another one is asked.
const frozen = 5 * time.Second

// watch gives a long request up when its coordinator answers nothing else either, twice.
func (w *Web) watch(ctx context.Context, end func(), address string) {
	for silent := 0; silent < 2; {
		if silent == 0 {
			if !backoff.Sleep(ctx, frozen) {
				return
			}
		}
		once, done := context.WithTimeout(ctx, frozen)
		_, err := w.ask(once, -1, address, http.MethodGet, "/v1", nil)
		done()
		if ctx.Err() != nil {
			return
		}
		if silent++; err == nil {
			silent = 0
		}
	}
	end()
}

func (w *Web) ask(ctx context.Context, at int64, address, method, path string, body []byte) ([]byte, error) {
	r, err := http.NewRequestWithContext(ctx, method, "https://"+address+path, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	r.Header.Set("Authorization", "Bearer "+w.connection.Secret)
	res, err := w.http.Do(r)
	if err != nil {
		w.at.CompareAndSwap(at, at+1)
		return nil, err
	}
	defer res.Body.Close()
	var out []byte
	if n := res.ContentLength; n > 0 {
		out = make([]byte, n)
		_, err = io.ReadFull(res.Body, out)
	} else {
		out, err = io.ReadAll(res.Body)
	}
	if err != nil {
		return nil, err
	}
	if res.StatusCode >= http.StatusBadRequest {
		var e struct {
			Error struct{ Code, Message string }
		}
		if json.Unmarshal(out, &e) != nil {
			e.Error.Message = fmt.Sprintf("%.300s", out)
		}
		if res.StatusCode == http.StatusServiceUnavailable {
			w.at.CompareAndSwap(at, at+1)
		}
		return nil, &Refusal{res.StatusCode, e.Error.Code, e.Error.Message, method + " " + path}
	}
	return out, nil
}
