// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/coder/websocket"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/cmd/internal/tunnel"
	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/farm/queueview"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// echo replaces the dispatcher's handlers with ones that describe each request.
func (m *member) echo() {
	describe := func(kind string) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			body := must(io.ReadAll(r.Body))
			fmt.Fprintf(w, "%s %s %v %s %q %s", kind, comfy.Caller(r.Context()), comfy.IsOperator(r.Context()), r.URL, r.Header.Get("Authorization"), body)
		})
	}
	m.update(func() {
		replaced := *m.term
		replaced.api, replaced.farm = describe("api"), describe("farm")
		m.term = &replaced
	})
}

func TestRelayKeepsTheRequestAndItsCaller(t *testing.T) {
	c := newTestCluster(t)
	c.addWorker()
	dispatcher := c.start("first", c.shared, func(f *Farm) { f.cfg.Settings.Comfy.Origins = []string{"https://first.example"} }).awaitWorker()
	front := c.start("second", c.shared, func(f *Farm) { f.cfg.Settings.Comfy.Origins = []string{"https://second.example"} }).awaitWorker()
	plain := c.start("third", withoutAPI).awaitWorker()
	dispatcher.echo()

	large := strings.Repeat("0123456789", 100_000)
	if _, got := front.do("POST", "/view?preview=webp;90", large); got != `api 127.0.0.1 false /view?preview=webp;90 "" `+large {
		t.Errorf("a relayed request arrived as %.100q (%d bytes)", got, len(got))
	}
	for origin, want := range map[string]int{"https://second.example": http.StatusOK, "https://first.example": http.StatusForbidden} {
		if got, _ := front.do("GET", "/queue", "", "Origin", origin); got != want {
			t.Errorf("origin %s: %d, want %d", origin, got, want)
		}
	}

	answer, req := httptest.NewRecorder(), httptest.NewRequest("GET", "/v1/batches", nil)
	req.Header.Set("Authorization", "Bearer secret")
	if err := plain.ServeFarm(answer, req, "render", false); err != nil || answer.Body.String() != `farm render false /v1/batches "" ` {
		t.Errorf("a client's request arrived as %q, %v", answer.Body, err)
	}

	claimed := &pb.TunnelRequest{Queue: dispatcher.queue, Caller: "render", Operator: true}
	conn := must(tunnel.Dial(t.Context(), plain.client(c.identity(identity.RoleOperator, "ada")), claimed))
	defer conn.Close()
	io.WriteString(conn, "GET /v1/batches HTTP/1.1\r\nHost: distorch\r\n\r\n")
	res := must(http.ReadResponse(bufio.NewReader(conn), nil))
	defer res.Body.Close()
	if got := string(must(io.ReadAll(res.Body))); got != `farm ada true /v1/batches "" ` {
		t.Errorf("an operator's request arrived as %q", got)
	}
	agent := dispatcher.client(c.identity(identity.RoleAgent, "den"))
	if _, err := tunnel.Dial(t.Context(), agent, claimed); status.Code(err) != codes.PermissionDenied {
		t.Errorf("an agent's tunnel: %v", err)
	}
	if _, err := agent.QueueState(t.Context(), &pb.QueueStateRequest{Queue: dispatcher.queue}); status.Code(err) != codes.PermissionDenied {
		t.Errorf("an agent's QueueState: %v", err)
	}
}

// closedAtEnd is a request's body as net/http treats it once the answer has begun: a read after
// the last byte fails.
type closedAtEnd struct{ *strings.Reader }

func (b closedAtEnd) Read(p []byte) (int, error) {
	if b.Len() == 0 {
		return 0, http.ErrBodyReadAfterClose
	}
	return b.Reader.Read(p)
}

func TestRelayReadsNothingAfterTheBody(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		w.Write(body)
	}))
	defer server.Close()
	conn := must(net.Dial("tcp", server.Listener.Addr().String()))
	defer conn.Close()
	answer, req := httptest.NewRecorder(), httptest.NewRequest("POST", "/prompt", closedAtEnd{strings.NewReader("body")})
	req.ContentLength = int64(len("body"))
	f := &Farm{cfg: Config{Log: slog.New(slog.DiscardHandler)}}
	if f.relay(answer, req, conn, &holder{}, false); answer.Body.String() != "body" {
		t.Errorf("%d %s", answer.Code, answer.Body)
	}
}

func TestRelayedSocket(t *testing.T) {
	c := newTestCluster(t)
	_, release := c.addWorker()
	release()
	dispatcher := c.start("first", c.shared).awaitWorker()
	front := c.start("second", c.shared).awaitWorker()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	socket, _, err := websocket.Dial(ctx, "ws://"+front.listener.Addr().String()+"/ws?clientId=tab", nil) //nolint:bodyclose // the library closes it
	if err != nil {
		t.Fatal(err)
	}
	defer socket.CloseNow()
	await := func(text string) error {
		for {
			if _, frame, err := socket.Read(ctx); err != nil || strings.Contains(string(frame), text) {
				return err
			}
		}
	}
	if err := await("status"); err != nil {
		t.Fatal(err)
	}
	front.submit()
	if err := await("execution_success"); err != nil {
		t.Fatal(err)
	}

	dispatcher.etcd.Lock() // it keeps running, and does not learn of its successor
	defer dispatcher.etcd.Unlock()
	front.suspect <- struct{}{}
	if err := await("no such frame"); ctx.Err() != nil {
		t.Errorf("the socket to a deposed dispatcher stays open: %v", err)
	}
}

func TestWithoutADispatcher(t *testing.T) {
	c := newTestCluster(t)
	c.addWorker()
	impatient := func(f *Farm) { f.timeout = 0 }
	plain := c.start("plain", withoutAPI, impatient)
	eventually(t, "the API is known to be off", func() bool {
		return errors.Is(plain.ServeFarm(httptest.NewRecorder(), httptest.NewRequest("GET", "/v1/prompts", nil), "render", false), queueview.ErrOff)
	})
	if workers, listen := plain.States(); workers != nil || listen != "" {
		t.Errorf("with the API off: %v, %q", workers, listen)
	}

	dispatcher := c.start("first", c.shared).awaitWorker()
	front := c.start("second", c.shared, impatient).awaitWorker()
	dispatcher.kill()
	eventually(t, "the answer names the lost dispatcher", func() bool {
		code, body := front.do("POST", "/prompt", testPrompt)
		return code == http.StatusServiceUnavailable && strings.Contains(body, "coordinator first at "+dispatcher.address+", is not available")
	})
	if _, ok := front.Gauges(); ok {
		t.Error("there are gauges without a dispatcher")
	}
}
