// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"encoding/json/jsontext"
	"net/http"

	"github.com/distorch/distorch/coordinator/comfy/internal/reply"
)

// pieces is a JSON value in parts that share memory with stored prompts, so that a listing copies none of them.
type pieces = [][]byte

// listPieces returns the pieces of a list.
func listPieces(values ...jsontext.Value) pieces {
	out := pieces{[]byte("[")}
	for i, v := range values {
		out = append(out, separator(i), v)
	}
	return append(out, []byte("]"))
}

// separator returns the text before an element of a list or an object.
func separator(index int) []byte {
	if index == 0 {
		return nil
	}
	return []byte(",")
}

// streamQueue answers GET /queue. The first running entries run, and bodies has the body of each entry.
func streamQueue(w http.ResponseWriter, entries []*entry, bodies []*body, running int) {
	reply.Stream(w, func(write func(...[]byte)) {
		writeItems := func(from, to int) {
			for i := from; i < to; i++ {
				write(separator(i - from))
				write(entries[i].itemPieces(bodies[i])...)
			}
		}
		write([]byte(`{"queue_running":[`))
		writeItems(0, running)
		write([]byte(`],"queue_pending":[`))
		writeItems(running, len(entries))
		write([]byte(`]}`))
	})
}

// streamHistory answers GET /history.
func streamHistory(w http.ResponseWriter, page []*record) {
	reply.Stream(w, func(write func(...[]byte)) {
		write([]byte("{"))
		for i, rec := range page {
			write(separator(i), text(rec.id), []byte(":"))
			write(rec.pieces()...)
		}
		write([]byte("}"))
	})
}

// streamJobs answers GET /api/jobs.
func streamJobs(w http.ResponseWriter, page []job, pagination *object) {
	reply.Stream(w, func(write func(...[]byte)) {
		write([]byte(`{"jobs":[`))
		for i := range page {
			write(separator(i), page[i].object().JSON())
		}
		write([]byte(`],"pagination":`), pagination.JSON(), []byte("}"))
	})
}
