// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package localpage

import (
	"bytes"
	"encoding/json"
	"io"
	"net/http"
)

// limitBody refuses a request to any route unless its body is empty, or a small JSON object with only strings.
func limitBody(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, maxRequestBytes))
		var fields map[string]string
		if err != nil || len(body) > 0 && json.Unmarshal(body, &fields) != nil {
			http.Error(w, "Send a JSON object of at most 4 KiB, with only strings as values.", http.StatusBadRequest)
			return
		}
		r.Body = io.NopCloser(bytes.NewReader(body))
		next.ServeHTTP(w, r)
	})
}
