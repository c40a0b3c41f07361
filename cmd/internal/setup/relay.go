// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"context"
	"crypto/rand"
	"crypto/subtle"
	"encoding/json"
	"errors"
	"io"
	"net"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/network"
)

const (
	// maxMessageBytes limits one message of the pipe or the relay.
	maxMessageBytes = 1 << 20
	relayTimeout    = 3 * time.Second
)

// relayEndpoint is the content of relayFile, which only the user can read.
type relayEndpoint struct {
	Address string `json:"address"`
	Secret  string `json:"secret"`
}

// relayRequest is the only request of a connection.
type relayRequest struct {
	Request
	Secret  string   `json:"secret"`
	ComfyUI *ComfyUI `json:"comfyui"`
}

// serveRelay answers other sessions on a loopback port until the manager ends.
func (m *manager) serveRelay() error {
	listener, err := network.ListenConfig{}.Listen(m.ctx, "tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	endpoint := relayEndpoint{listener.Addr().String(), rand.Text()}
	if err := writeJSON(m.folder, relayFile, endpoint); err != nil {
		return errors.Join(err, listener.Close())
	}
	context.AfterFunc(m.ctx, func() { _ = listener.Close() })
	m.running.Go(func() {
		for {
			if conn, err := listener.Accept(); err == nil {
				m.running.Go(func() { m.answerRelay(conn, endpoint.Secret) })
			} else if !backoff.Sleep(m.ctx, time.Second) {
				return
			}
		}
	})
	return nil
}

func (m *manager) answerRelay(conn net.Conn, secret string) {
	defer conn.Close()
	var request relayRequest
	err := errors.Join(conn.SetDeadline(time.Now().Add(relayTimeout)), json.NewDecoder(io.LimitReader(conn, maxMessageBytes)).Decode(&request))
	if err == nil && subtle.ConstantTimeCompare([]byte(request.Secret), []byte(secret)) == 1 {
		err = json.NewEncoder(conn).Encode(m.handle(request.Request, request.ComfyUI))
	}
	if err != nil {
		m.log.Debug("cannot answer a relayed request", "error", err)
	}
}

func (e relayEndpoint) call(ctx context.Context, request Request, comfyUI *ComfyUI) (reply Reply, _ error) {
	conn, err := network.Dialer{Timeout: relayTimeout}.DialContext(ctx, "tcp", e.Address)
	if err != nil {
		return reply, err
	}
	defer conn.Close()
	err = errors.Join(conn.SetDeadline(time.Now().Add(relayTimeout)), json.NewEncoder(conn).Encode(relayRequest{request, e.Secret, comfyUI}))
	if err == nil {
		err = json.NewDecoder(io.LimitReader(conn, maxMessageBytes)).Decode(&reply)
	}
	return reply, err
}
