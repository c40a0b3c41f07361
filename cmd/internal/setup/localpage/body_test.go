// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package localpage

import (
	"context"
	"net/http"
	"strings"
	"testing"

	"github.com/distorch/distorch/cmd/internal/setup/screen"
)

func TestEveryRouteRefusesBadBodies(t *testing.T) {
	s := startServer(t, func(context.Context, string, string) (screen.Screen, error) {
		t.Error("a bad body reached the manager")
		return screen.Screen{}, nil
	})
	bodies := map[string]string{
		"nested":        `{"id": ` + strings.Repeat("[", 1000) + strings.Repeat("]", 1000) + "}",
		"unclosed":      strings.Repeat("[", 1<<20),
		"oversized":     `{"id": "` + strings.Repeat("a", maxRequestBytes) + `"}`,
		"trailing data": `{"id": "pause"}` + strings.Repeat(" ", maxRequestBytes),
	}
	for _, route := range []string{"GET ", "GET setup.js", "GET setup.css", "GET page.css", "POST session", "POST action"} {
		method, path, _ := strings.Cut(route, " ")
		for name, body := range bodies {
			if w, _ := post(s, path, s.access.token, body, func(r *http.Request) { r.Method = method }); w.Code != http.StatusBadRequest {
				t.Errorf("%s with the body %q: status %d", route, name, w.Code)
			}
		}
	}
}
