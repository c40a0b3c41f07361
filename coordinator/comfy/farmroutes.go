// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"encoding/json"
	"fmt"
	"net/http"
)

// FarmHandler serves the routes for prompts and batches of the HTTPS endpoint. It authenticates
// nobody: each request's context must come from WithCaller.
func (s *Server) FarmHandler() http.Handler {
	mux := http.NewServeMux()
	s.addPromptRoutes(mux)
	s.addBatchRoutes(mux)
	mux.HandleFunc("POST /v1/encoded-text", s.serveEncodedText)
	mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		farmError(w, http.StatusNotFound, "not_found", "the dispatcher has no route %s %.200s; update distorch on all coordinators", r.Method, r.URL.Path)
	})
	return withFileOwner(mux)
}

// farmJSON answers with a value as JSON.
func farmJSON(w http.ResponseWriter, status int, v any) {
	body, err := json.Marshal(v)
	if err != nil {
		farmError(w, http.StatusInternalServerError, "internal", "cannot encode the answer: %v", err)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_, _ = w.Write(append(body, '\n')) // the client may have gone
}

// farmError answers in the HTTPS endpoint's schema Error. code is one of its error codes.
func farmError(w http.ResponseWriter, status int, code, format string, args ...any) {
	farmJSON(w, status, map[string]any{"error": map[string]string{"code": code, "message": fmt.Sprintf(format, args...)}})
}
