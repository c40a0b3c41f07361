// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"cmp"
	"encoding/json"
	"net/http"
	"runtime"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy/internal/loopguard"
)

// passedOn are the routes whose answers are a worker's, and what is answered while
// there is none.
func passedOn() map[string]func(http.ResponseWriter) {
	missing := func(w http.ResponseWriter) { empty(w, http.StatusNotFound) }
	constant := func(body string) func(http.ResponseWriter) {
		return func(w http.ResponseWriter) { answer(w, http.StatusOK, []byte(body)) }
	}
	return map[string]func(http.ResponseWriter){
		"/models":                              constant("[]"),
		"/models/{folder}":                     missing,
		"/experiment/models":                   constant("[]"),
		"/experiment/models/{folder}":          missing,
		"/experiment/models/preview/{path...}": missing,
		"/default_workflow":                    missing,
		"/embeddings":                          constant("[]"),
		"/extensions":                          constant("[]"),
		"/view_metadata/{folder}":              missing,
		"/workflow_templates":                  constant("{}"),
		"/i18n":                                constant("{}"),
		"/global_subgraphs":                    constant("{}"),
		"/global_subgraphs/{id}":               constant("null"),
		"/node_replacements":                   constant("{}"),
		"/internal/folder_paths":               constant("{}"),
		"/internal/files/{kind}":               constant("[]"),
	}
}

// passOn returns the handler of a route of passedOn. Whichever form the client uses, the worker gets the
// prefix /api, except for /internal, which has none in ComfyUI.
func (s *Server) passOn(without func(http.ResponseWriter)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		at := strings.TrimPrefix(r.URL.Path, "/api")
		if !strings.HasPrefix(at, "/internal/") {
			at = "/api" + at
		}
		s.proxy(w, r, at, without)
	}
}

// proxy relays a worker's response for the path at. It calls without if no worker answers.
func (s *Server) proxy(w http.ResponseWriter, r *http.Request, at string, without func(http.ResponseWriter)) {
	if !isPlainPath(at) {
		empty(w, http.StatusNotFound)
		return
	}
	resp, err := s.cfg.Backend.Get(r.Context(), at, query(r))
	if err != nil {
		s.log.Debug("cannot proxy the request to a worker", "path", at, "err", err)
		without(w)
		return
	}
	defer func() { _ = resp.Body.Close() }()
	relayResponse(w, resp, "Cache-Control", "Last-Modified", "Etag", "Content-Disposition", "Content-Security-Policy")
}

// systemStats is GET /system_stats.
func (s *Server) systemStats(w http.ResponseWriter, r *http.Request) {
	loopguard.Mark(w.Header())
	stats := s.cfg.Backend.Stats()
	stats.System.OS = cmp.Or(stats.System.OS, runtime.GOOS) // there may be no worker
	if stats.System.Argv == nil {
		stats.System.Argv = []string{}
	}
	if stats.Devices == nil {
		stats.Devices = []DeviceStats{}
	}
	b, err := json.Marshal(stats)
	if err != nil {
		s.trouble(w, r, err)
		return
	}
	answer(w, http.StatusOK, b)
}
