// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"bufio"
	"context"
	"fmt"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/internal/base/backoff"
)

func TestProgressExtendsTheDeadline(t *testing.T) {
	for name, c := range map[string]struct {
		from            string
		takes, advances int // minutes
		status          int
		after           time.Duration
	}{
		"slow":               {"progress", 20, 20, 200, 20 * time.Minute},
		"stalled":            {"progress", 20, 7, 504, 12 * time.Minute},
		"beyond the maximum": {"progress", 40, 40, 504, 30 * time.Minute},
		"fixed deadline":     {"", 20, 20, 504, 5 * time.Minute},
		"unknown value":      {"soon", 1, 1, 400, 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newVirtualRig(t)
				r.onForward = func(ctx context.Context, _ int, f *endpoint.Forward) error {
					for minute := range c.takes {
						if backoff.Sleep(ctx, time.Minute) && minute < c.advances && f.OnProgress != nil {
							f.OnProgress()
						}
					}
					return ctx.Err()
				}
				body, conn, began := pack(t, map[string]string{"run": "r", "deadline_ms": "300000"}, usualInputs()...), r.dial(), time.Now()
				fmt.Fprintf(conn, "POST %s HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer all\r\n%s: %s\r\nContent-Length: %d\r\n\r\n%s", forwardPath, headerDeadlineFrom, c.from, len(body), body)
				in, status := bufio.NewReader(conn), http.StatusContinue
				for status == http.StatusContinue {
					conn.SetDeadline(time.Now().Add(6 * time.Minute)) // the node pack's timeout
					status = must(http.ReadResponse(in, nil)).StatusCode
				}
				if after := time.Since(began).Round(time.Second); status != c.status || after != c.after {
					t.Errorf("status %d after %v, want %d after %v", status, after, c.status, c.after)
				}
			})
		})
	}
}
