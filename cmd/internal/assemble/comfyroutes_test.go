// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"bytes"
	"context"
	"io"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/cmd/internal/backup"
	"github.com/distorch/distorch/cmd/internal/tunnel"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

func TestAllowedRoutesAreInBackups(t *testing.T) { simulate(t, testAllowedRoutesAreInBackups) }

func testAllowedRoutesAreInBackups(t *testing.T) {
	ctx, quiet := testContext(t), slog.New(slog.DiscardHandler)
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	cfg := testConfig(t.TempDir())
	cfg.Comfy.Listen = strings.TrimPrefix(endpointURL, "http://")
	// requirePack starts a coordinator, whose answer to one request must list the prefix /pack, and stops it.
	requirePack := func(method, body string) identity.Dir {
		t.Helper()
		co := startCoordinator(t, cfg, func(c *Coordinator) { c.Volatile = false })
		defer co.stop()
		dispatcher := pb.NewDispatcherClient(operator(t, co))
		transport := &http.Transport{DisableKeepAlives: true, DialContext: func(context.Context, string, string) (net.Conn, error) {
			return tunnel.Dial(ctx, dispatcher, &pb.TunnelRequest{})
		}}
		req, err := http.NewRequestWithContext(ctx, method, "http://"+identity.WebHost+"/v1/queue/routes", strings.NewReader(body))
		must(err)
		req.Header.Set("Content-Type", "application/json")
		resp, err := transport.RoundTrip(req)
		must(err)
		defer resp.Body.Close()
		if answer, _ := io.ReadAll(resp.Body); !strings.Contains(string(answer), `"/pack"`) || resp.StatusCode != http.StatusOK {
			t.Fatalf("%s: %d %s", method, resp.StatusCode, answer)
		}
		return co.dir
	}
	var file bytes.Buffer
	_, err := backup.WriteContents(ctx, requirePack(http.MethodPost, `{"allow": ["/pack"]}`), backup.WithoutResults, "test", time.Now(), &file, quiet)
	must(err)

	cfg.DataDir = t.TempDir()
	fresh := openDir(t, cfg.DataDir)
	staged, err := backup.Stage(ctx, &file, fresh, quiet)
	must(err)
	_, err = staged.Adopt(fresh, time.Now())
	must(err)
	requirePack(http.MethodGet, "")
}
