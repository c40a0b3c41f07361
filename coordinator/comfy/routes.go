// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"maps"
	"net/http"
	"path"
	"slices"
	"strconv"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy/internal/python"
)

// handler is Handler behind the server's own guard.
func (s *Server) handler() http.Handler { return Guard(s.cfg.Allow, s.cfg.Origins, s.Handler()) }

// listRoutes returns the handlers of ComfyUI's own routes, apart from passedOn, by pattern.
func (s *Server) listRoutes() map[string]http.HandlerFunc {
	routes := map[string]http.HandlerFunc{
		"GET /ws":      s.serveSocket,
		"GET /prompt":  s.queueLength,
		"POST /prompt": s.submit,
		"GET /queue":   s.showQueue, "POST /queue": s.editQueue,
		"GET /history": s.listHistory, "POST /history": s.editHistory, "GET /history/{id}": s.oneHistory,
		"POST /interrupt": s.postInterrupt, "POST /free": s.free,
		"GET /object_info": s.objectInfo, "GET /object_info/{class}": s.oneObjectInfo,
		"GET /system_stats": s.systemStats, "GET /features": s.showFeatures,
		"GET /view": s.view, "POST /upload/image": s.uploadImage, "POST /upload/mask": s.uploadMask,
		"GET /internal/logs": s.logText, "GET /internal/logs/raw": s.logLines, "PATCH /internal/logs/subscribe": s.subscribeLogs,
		"GET /jobs": s.listJobs, "GET /jobs/{id}": s.oneJob, "POST /jobs/{id}/cancel": s.cancelJob, "POST /jobs/cancel": s.cancelJobs,
	}
	maps.Copy(routes, s.user.Routes())
	for _, pattern := range chatRoutes() {
		routes[pattern] = s.serveChat
	}
	return routes
}

// listOwnSegments returns the first path segments of ComfyUI's own routes. A worker would answer those with its own
// queue, files or settings.
func (s *Server) listOwnSegments() map[string]bool {
	own := map[string]bool{"/agent": true, "/assets": true, "/deploy": true, "/tags": true, "/tasks": true, "/workflows": true} // not served here
	for pattern := range s.listRoutes() {
		_, at, _ := strings.Cut(pattern, " ")
		own[firstSegment(at)] = true
	}
	for at := range passedOn() {
		own[firstSegment(at)] = true
	}
	return own
}

// Handler serves every route, and the same under /api. Requests must have passed Guard.
func (s *Server) Handler() http.Handler {
	mux := http.NewServeMux()
	for pattern, h := range s.listRoutes() {
		method, at, _ := strings.Cut(pattern, " ")
		if !strings.HasPrefix(at, "/jobs") {
			mux.HandleFunc(pattern, h)
		}
		mux.HandleFunc(method+" /api"+at, h)
	}
	for at, without := range passedOn() {
		h := s.passOn(without)
		mux.HandleFunc("GET "+at, h)
		mux.HandleFunc("GET /api"+at, h)
	}
	mux.HandleFunc("/api/assets", refuseAssets)
	mux.HandleFunc("/api/assets/", refuseAssets)
	mux.HandleFunc("/", s.elsewhere)
	return mux
}

// queueLength is GET /prompt.
func (s *Server) queueLength(w http.ResponseWriter, _ *http.Request) {
	pending, running := s.counts()
	answer(w, http.StatusOK, fields("exec_info", fields("queue_remaining", pending+running)).JSON())
}

// showQueue is GET /queue.
func (s *Server) showQueue(w http.ResponseWriter, r *http.Request) {
	running, pending := s.listQueue(nil)
	entries := slices.Concat(running, pending)
	bodies, err := s.listedBodies(r.Context(), entries)
	if err != nil {
		s.refuse(w, err)
		return
	}
	streamQueue(w, entries, bodies, len(running))
}

// editQueue is POST /queue.
func (s *Server) editQueue(w http.ResponseWriter, r *http.Request) {
	s.edit(w, r, func(all bool, ids []string) error {
		if !all {
			return s.withdrawIDs(ids...)
		}
		n, err := s.batchRunner.clearQueue(r.Context())
		if n == 0 { // ComfyUI sends the status for an empty queue too
			s.mu.Lock()
			defer s.mu.Unlock()
			s.tellQueue()
		}
		return err
	})
}

// edit answers a request that clears a list or deletes ids from it.
func (s *Server) edit(w http.ResponseWriter, r *http.Request, remove func(all bool, ids []string) error) {
	o, ok := s.readJSON(w, r)
	if !ok {
		return
	}
	all, ids, err := clearAndDelete(o)
	if err != nil {
		s.trouble(w, r, err)
		return
	}
	if err := remove(all, ids); err != nil {
		s.refuse(w, err)
		return
	}
	empty(w, http.StatusOK)
}

func clearAndDelete(o *object) (clear bool, ids []string, err error) {
	if v, ok := o.Get("clear"); ok {
		value, err := python.Parse(v)
		if err != nil {
			return false, nil, err
		}
		clear = python.Bool(value)
	}
	if v, ok := o.Get("delete"); ok {
		parts, err := elements(v)
		if err != nil {
			return false, nil, err
		}
		for _, p := range parts {
			if id, ok := asText(p); ok {
				ids = append(ids, id)
			}
		}
	}
	return clear, ids, nil
}

// listHistory is GET /history.
func (s *Server) listHistory(w http.ResponseWriter, r *http.Request) {
	most, offset := -1, -1
	for name, at := range map[string]*int{"max_items": &most, "offset": &offset} {
		if q := query(r); q.Has(name) {
			n, err := strconv.Atoi(strings.TrimSpace(q.Get(name)))
			if err != nil {
				s.trouble(w, r, err)
				return
			}
			*at = n
			if name == "max_items" {
				*at = max(n, 0)
			}
		}
	}
	page, err := s.history.loadReadable(r.Context(), s.history.page(most, offset))
	s.showHistory(w, err, page...)
}

// oneHistory is GET /history/{id}.
func (s *Server) oneHistory(w http.ResponseWriter, r *http.Request) {
	rec, err := s.history.load(r.Context(), s.history.at(r.PathValue("id")))
	s.showHistory(w, err, rec)
}

// showHistory answers with the entries that are not nil, or with the error of loading them.
func (s *Server) showHistory(w http.ResponseWriter, err error, page ...*record) {
	if err != nil {
		s.refuse(w, err)
		return
	}
	streamHistory(w, slices.DeleteFunc(page, func(rec *record) bool { return rec == nil || rec.item == nil }))
}

// editHistory is POST /history.
func (s *Server) editHistory(w http.ResponseWriter, r *http.Request) {
	s.edit(w, r, s.history.delete)
}

// postInterrupt is POST /interrupt, the only route that takes a body that is no JSON.
// Without an id it stops whatever runs, on all workers.
func (s *Server) postInterrupt(w http.ResponseWriter, r *http.Request) {
	b, ok := s.body(w, r)
	if !ok {
		return
	}
	id := ""
	if v, err := compact(b); err == nil {
		o, err := readObject(v)
		if err != nil {
			s.trouble(w, r, err)
			return
		}
		if at, has := o.Get("prompt_id"); has {
			value, err := python.Parse(at)
			if err != nil {
				s.trouble(w, r, err)
				return
			}
			if python.Bool(value) {
				id = python.Str(value)
			}
		}
	}
	if _, err := s.interrupt(id); err != nil {
		s.refuse(w, err)
		return
	}
	empty(w, http.StatusOK)
}

// free is POST /free.
func (s *Server) free(w http.ResponseWriter, r *http.Request) {
	o, ok := s.readJSON(w, r)
	if !ok {
		return
	}
	if err := s.cfg.Backend.Free(r.Context(), []byte(o.JSON())); err != nil {
		s.log.Warn("cannot free the workers' memory", "err", err)
		s.note("free: %v", err)
	}
	empty(w, http.StatusOK)
}

func (s *Server) objectInfo(w http.ResponseWriter, _ *http.Request) {
	answer(w, http.StatusOK, s.cat.All())
}

func (s *Server) oneObjectInfo(w http.ResponseWriter, r *http.Request) {
	answer(w, http.StatusOK, s.cat.Info(r.PathValue("class")))
}

// elsewhere answers the requests for a worker's web page and for routes of node packs.
func (s *Server) elsewhere(w http.ResponseWriter, r *http.Request) {
	if r.Method != http.MethodGet && r.Method != http.MethodHead || r.URL.Path != "/" && !frontendFile(r.URL.Path) {
		s.servePackRoute(w, r)
		return
	}
	s.proxy(w, r, r.URL.Path, func(w http.ResponseWriter) {
		if r.URL.Path != "/" {
			empty(w, http.StatusNotFound)
			return
		}
		text := landing
		if s.cfg.Resting != nil {
			s.asked.Store(true)
			text = starting
		}
		w.Header().Set("Content-Type", "text/html")
		w.Header().Set("Cache-Control", "no-cache")
		_, _ = w.Write([]byte(text))
	})
}

// apiV2Refusal has the error format of Comfy API v2, so that the official SDKs show its message.
const apiV2Refusal = `{"error":{"code":"method_not_allowed","message":"distorch serves ComfyUI's own API, not Comfy API v2. ` +
	`Run the official comfy-api-proxy with --comfyui set to this address, and use the proxy's address. See docs/guides/comfy-api.md#use-comfy-api-v2"}}`

// refuseMethod responds with ComfyUI's 405, or with advice if the request is for Comfy API v2.
func refuseMethod(w http.ResponseWriter, r *http.Request) {
	if strings.HasPrefix(r.URL.Path, "/api/v2/") {
		answer(w, http.StatusMethodNotAllowed, []byte(apiV2Refusal))
		return
	}
	plain(w, http.StatusMethodNotAllowed, "405: Method Not Allowed")
}

const landing = `<!doctype html><title>distorch</title><p>The ComfyUI remote worker endpoint of a distorch cluster. No ComfyUI worker is there to give the web page; add one with <code>distorch comfy add URL</code>.`

// starting is there until the first worker has given its page, which is kept.
const starting = `<!doctype html><title>distorch</title><meta http-equiv="refresh" content="5"><p>A ComfyUI worker starts. Its page is here as soon as it answers.`

// templateFiles are files of node packs under /api: their example workflows and thumbnails.
const templateFiles = "/api/workflow_templates/"

// frontendFile reports whether a path names a file of the web page. Any other path may be a route of a node pack,
// which needs an allowance, because even its GET may have side effects.
func frontendFile(at string) bool {
	if strings.HasPrefix(at, "/api/") && !strings.HasPrefix(at, templateFiles) || strings.HasPrefix(at, "/internal/") || isAdminRoute(at) {
		return false
	}
	switch strings.ToLower(path.Ext(at)) {
	case ".css", ".js", ".mjs", ".map", ".json", ".html", ".ico", ".png", ".svg", ".webp", ".jpg", ".jpeg", ".gif", ".woff", ".woff2", ".ttf", ".mp3", ".mp4", ".webm", ".wasm", ".txt", ".md":
		return true
	}
	return false
}
