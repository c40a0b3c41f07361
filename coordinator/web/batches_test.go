// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/distorch/distorch/coordinator/farm/batch"
)

// batchFarm answers with package batch's types, and with the status that the request's query asks for.
type batchFarm struct{}

func (batchFarm) ServeFarm(w http.ResponseWriter, r *http.Request, client string, _ bool) error {
	code, _ := strconv.Atoi(r.URL.Query().Get("status"))
	status := batch.Status{ID: "b", Name: "cats", Client: client, State: batch.StateRunning, Created: time.Now(), ExpectedEnd: time.Now(), Problem: "the queue is full"}
	var body any = status
	switch {
	case code >= http.StatusBadRequest:
		body = map[string]any{"error": Error{Code: CodeBadRequest, Message: "refused"}}
	case r.URL.Path == "/v1/batch-inputs":
		body = batch.Upload{Name: "cat-00112233.png"}
	case r.URL.Path == "/v1/batches" && r.Method == http.MethodGet:
		body = batch.List{Batches: []batch.Status{status}}
	case strings.HasSuffix(r.URL.Path, "/results"):
		body = batch.Page{Total: 1, Results: []batch.Result{{
			Outcome: batch.Done, Parameters: []batch.Parameter{{Name: "seed", Value: []byte("1")}},
			Output: batch.Output{PromptID: "p", Seconds: 1, Error: "e", Files: []batch.File{{Name: "a.png"}}, Texts: []string{"t"}},
		}}}
	}
	writeJSON(w, code, body)
	return nil
}

// batchAnswers checks the scopes of the batch routes, and their JSON types against openapi.yaml.
func (r *rig) batchAnswers() {
	farm := newRig(r.T, func(c *Config) { c.Farm = batchFarm{} })
	farm.api = r.api
	for _, rt := range farm.server.batchRoutes() {
		path := strings.NewReplacer("{id}", "b", "{index}", "0", "{file}", "0").Replace(rt.pattern)
		for code := range r.api.paths[rt.pattern][rt.method].responses {
			token, query := "run", "?status="+strconv.Itoa(code)
			switch code {
			case http.StatusUnauthorized:
				token, query = "unknown", "?status=200"
			case http.StatusForbidden:
				token, query = "none", "?status=200"
			}
			if a := farm.do(token, rt.method, path+query, nil); a.status != code {
				r.Errorf("%s %s with the token %s: %d, want %d: %s", rt.method, path, token, a.status, code, a.body)
			}
		}
	}
}
