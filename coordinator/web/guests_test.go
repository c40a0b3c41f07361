// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// guestCluster is a cluster whose nodes are named after their refusals. The node a accepts.
type guestCluster struct {
	Control
	children chan net.Conn // the agent's ends of the streams
}

func refuseByName(node string) error {
	switch node {
	case "a":
		return nil
	case "gone":
		return status.Error(codes.NotFound, "no such node")
	}
	return &coordinator.GuestError{Code: node, Message: "refused"}
}

func (c guestCluster) OpenGuest(ctx context.Context, node, _ string) (io.ReadWriter, error) {
	if err := refuseByName(node); err != nil {
		return nil, err
	}
	own, child := net.Pipe()
	context.AfterFunc(ctx, func() { own.Close() })
	c.children <- child
	return own, nil
}

func (guestCluster) ProvideFiles(_ context.Context, node string, _ []*pb.LocalFile) (coordinator.Provision, error) {
	files := []coordinator.ProvidedFile{{}, {Digest: "d", Bytes: 1, ModifiedUnixNanos: 1}}
	return coordinator.Provision{Files: files}, refuseByName(node)
}

func (c *cluster) OpenGuest(ctx context.Context, node, device string) (io.ReadWriter, error) {
	return guestCluster{children: make(chan net.Conn, 1)}.OpenGuest(ctx, node, device)
}

func (c *cluster) ProvideFiles(ctx context.Context, node string, files []*pb.LocalFile) (coordinator.Provision, error) {
	return guestCluster{}.ProvideFiles(ctx, node, files)
}

func (*cluster) ListOfferedFiles(_ context.Context, node string, _ []string) ([]*pb.OfferedFile, error) {
	return []*pb.OfferedFile{{Folder: "vae", Name: "a.pt"}, {Folder: "vae", Name: "b.pt", Id: "b"}}, refuseByName(node)
}

func (*cluster) ReportChildren(_ context.Context, isWorking map[string]bool, _ bool) error {
	for uuid := range isWorking {
		return refuseByName(uuid)
	}
	return nil
}

// upgrade asks for a stream to a node's guest child.
func (r *rig) upgrade(node string) (net.Conn, *bufio.Reader, int) {
	r.Helper()
	conn, path := r.dial(), "/v1/nodes/"+node+"/child"
	fmt.Fprintf(conn, "GET %s?device=cpu HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer all\r\nUpgrade: %s\r\n\r\n", path, guestProtocol)
	reader := bufio.NewReader(conn)
	res, err := http.ReadResponse(reader, nil)
	if err != nil {
		r.Fatal(err)
	}
	body, _ := io.ReadAll(res.Body)
	r.api.check(r.T, "GET", path, reply{res.StatusCode, res.Header, body})
	return conn, reader, res.StatusCode
}

// guestAnswers gets the documented answers of the routes of jobs.
func (r *rig) guestAnswers() {
	for node, want := range map[string]int{
		"a": 101, "not_allowed": 403, "gone": 404, "no_comfyui": 409, "old_agent": 409, "busy": 429, "paused": 503,
	} {
		if _, _, got := r.upgrade(node); got != want {
			r.Errorf("the stream to %s: %d, want %d", node, got, want)
		}
	}
	for uuid, want := range map[string]int{
		`"a"`: 200, "1": 400, `"gone"`: 404, `"old_agent"`: 409, strings.Repeat(" ", maxJSONBody): 413, `"unavailable"`: 503,
	} {
		body := `{"children":[{"gpu_uuid":` + uuid + `,"working":true}]}`
		if a := r.do("all", "PUT", "/v1/client/children", []byte(body)); a.status != want {
			r.Errorf("a child on %.20s: %d %s, want %d", uuid, a.status, a.body, want)
		}
	}
	const files = `{"files":[{"path":"/a"}]}`
	for _, c := range []struct {
		method, path, body string
		want               int
	}{
		{"GET", "a/child", "", 400},
		{"POST", "a/files", files, 200},
		{"POST", "a/files", `{"files":1}`, 400},
		{"POST", "gone/files", files, 404},
		{"POST", "file_unavailable/files", files, 409},
		{"POST", "a/files", strings.Repeat(" ", maxJSONBody+1), 413},
		{"POST", "unavailable/files", files, 503},
		{"POST", "a/offered-files", `{"names":["b.pt"]}`, 200},
		{"POST", "a/offered-files", `{"names":1}`, 400},
		{"POST", "not_allowed/offered-files", "{}", 403},
		{"POST", "gone/offered-files", "{}", 404},
		{"POST", "old_agent/offered-files", "{}", 409},
		{"POST", "a/offered-files", strings.Repeat(" ", maxJSONBody+1), 413},
		{"POST", "unavailable/offered-files", "{}", 503},
	} {
		if a := r.do("all", c.method, "/v1/nodes/"+c.path, []byte(c.body)); a.status != c.want {
			r.Errorf("%s %s: %d %s, want %d", c.method, c.path, a.status, a.body, c.want)
		}
	}
}

// revocableClients knows no client once it is revoked.
type revocableClients struct {
	Clients
	isRevoked atomic.Bool
}

func (c *revocableClients) Client(hash secretHash) (Client, bool) {
	client, ok := c.Clients.Client(hash)
	return client, ok && !c.isRevoked.Load()
}

func TestGuestChildEndsWithItsClient(t *testing.T) {
	for name, fail := range map[string]func(client, child net.Conn, tokens *revocableClients){
		"the client closes":        func(client, _ net.Conn, _ *revocableClients) { client.Close() },
		"the token is revoked":     func(_, _ net.Conn, tokens *revocableClients) { tokens.isRevoked.Store(true) },
		"the client does not read": func(_, child net.Conn, _ *revocableClients) { go child.Write(make([]byte, 64<<20)) },
		"the child does not read":  func(client, _ net.Conn, _ *revocableClients) { client.Write([]byte("x")) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				children, tokens := make(chan net.Conn, 1), &revocableClients{Clients: testClients()}
				r := newVirtualRig(t, func(c *Config) { c.Control, c.Clients = guestCluster{c.Control, children}, tokens })
				client, reader, _ := r.upgrade("a")
				client.SetDeadline(time.Time{})
				child := <-children
				time.Sleep(30 * time.Minute)
				child.Write([]byte("still open\n"))
				if line, err := reader.ReadString('\n'); line != "still open\n" {
					t.Fatalf("an idle stream gives %q, %v", line, err)
				}
				fail(client, child, tokens)
				time.Sleep(guestStallTimeout + time.Second)
				child.SetReadDeadline(time.Now().Add(time.Second))
				if _, err := child.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
					t.Errorf("the agent's end reads %v, want the end of the stream", err)
				}
			})
		})
	}
}
