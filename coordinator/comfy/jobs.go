// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"cmp"
	"context"
	"encoding/json/jsontext"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// States of a job in /api/jobs.
const (
	jobPending   = "pending"
	jobRunning   = "in_progress"
	jobCompleted = "completed"
	jobFailed    = "failed"
	jobCancelled = "cancelled"
)

// job is a prompt as /api/jobs lists it. Times are in ms.
type job struct {
	id, status            string
	number                jsontext.Value
	seq                   uint64 // among equal times
	created, began, ended int64
	failure               jsontext.Value // data of execution_error
	workflow              jsontext.Value // the id of the workflow in extra_data
	outputs, previewable  int
	preview               jsontext.Value
}

func (e *entry) job(status string) job {
	return job{id: e.id, status: status, number: e.number, seq: e.seq, created: e.created.UnixMilli(), workflow: e.workflow}
}

func (j *job) object() *object {
	o := fields("id", j.id, "status", j.status, "priority", j.number, "create_time", j.created)
	for _, at := range []struct {
		name string
		ms   int64
	}{{"execution_start_time", j.began}, {"execution_end_time", j.ended}} {
		if at.ms != 0 {
			o.Set(at.name, encode(at.ms))
		}
	}
	if j.failure != nil {
		o.Set("execution_error", j.failure)
	}
	o.Set("outputs_count", encode(j.outputs))
	o.Set("previewable_outputs_count", encode(j.previewable))
	if j.preview != nil {
		o.Set("preview_output", j.preview)
	}
	if j.workflow != nil && j.workflow.Kind() != 'n' {
		o.Set("workflow_id", j.workflow)
	}
	return o
}

func (j *job) duration() int64 {
	if j.began == 0 || j.ended == 0 {
		return 0
	}
	return j.ended - j.began
}

// jobs are all prompts, pending, running and done.
func (s *Server) jobs(ctx context.Context) ([]job, error) {
	var done []*record
	running, pending := s.listQueue(func() { done = s.history.page(-1, 0) })
	done, err := s.history.loadReadable(ctx, done)
	if err != nil {
		return nil, err
	}
	out := make([]job, 0, len(running)+len(pending)+len(done))
	for _, e := range running {
		out = append(out, e.job(jobRunning))
	}
	for _, e := range pending {
		out = append(out, e.job(jobPending))
	}
	for _, r := range done {
		out = append(out, r.job)
	}
	return out, nil
}

func jobProblem(w http.ResponseWriter, status int, message string) {
	answer(w, status, fields("error", message).JSON())
}

// listJobs is GET /api/jobs.
func (s *Server) listJobs(w http.ResponseWriter, r *http.Request) {
	q := query(r)
	states := []string{jobPending, jobRunning, jobCompleted, jobFailed, jobCancelled}
	var wanted []string
	for state := range strings.SplitSeq(strings.ToLower(q.Get("status")), ",") {
		if state = strings.TrimSpace(state); state == "" {
			continue
		}
		if !slices.Contains(states, state) {
			jobProblem(w, http.StatusBadRequest, "status "+strconv.Quote(state)+" is none of "+strings.Join(states, ", "))
			return
		}
		wanted = append(wanted, state)
	}
	by := cmp.Or(strings.ToLower(q.Get("sort_by")), "created_at")
	order := cmp.Or(strings.ToLower(q.Get("sort_order")), "desc")
	limit, errLimit := strconv.Atoi(cmp.Or(q.Get("limit"), "1"))
	offset, errOffset := strconv.Atoi(cmp.Or(q.Get("offset"), "0"))
	switch {
	case by != "created_at" && by != "execution_duration":
		jobProblem(w, http.StatusBadRequest, "sort_by must be created_at or execution_duration")
		return
	case order != "asc" && order != "desc":
		jobProblem(w, http.StatusBadRequest, "sort_order must be asc or desc")
		return
	case errLimit != nil || limit <= 0:
		jobProblem(w, http.StatusBadRequest, "limit must be an integer above 0")
		return
	case errOffset != nil:
		jobProblem(w, http.StatusBadRequest, "offset must be an integer")
		return
	}
	offset = max(offset, 0)
	all, err := s.jobs(r.Context())
	if err != nil {
		s.refuse(w, err)
		return
	}
	all = slices.DeleteFunc(all, func(j job) bool {
		workflow, _ := asText(j.workflow)
		return wanted != nil && !slices.Contains(wanted, j.status) || q.Get("workflow_id") != "" && workflow != q.Get("workflow_id")
	})
	slices.SortStableFunc(all, func(a, b job) int {
		c := cmp.Compare(a.created, b.created)
		if by == "execution_duration" {
			c = cmp.Compare(a.duration(), b.duration())
		}
		c = cmp.Or(c, cmp.Compare(a.seq, b.seq))
		if order == "desc" {
			return -c
		}
		return c
	})
	total := len(all)
	page := all[min(offset, total):]
	shownLimit := encode(nil)
	if q.Has("limit") {
		page, shownLimit = page[:min(limit, len(page))], encode(limit)
	}
	streamJobs(w, page, fields("offset", offset, "limit", shownLimit, "total", total, "has_more", offset+len(page) < total))
}

// oneJob is GET /api/jobs/{id}.
func (s *Server) oneJob(w http.ResponseWriter, r *http.Request) {
	o, item, err := s.findJob(r.Context(), r.PathValue("id"))
	if err != nil {
		s.refuse(w, err)
		return
	}
	if o == nil {
		jobProblem(w, http.StatusNotFound, "Job not found")
		return
	}
	if parts, err := elements(item); err == nil && len(parts) == 5 {
		o.Set("workflow", fields("prompt", parts[2], "extra_data", parts[3]).JSON())
	}
	answer(w, http.StatusOK, o.JSON())
}

// findJob returns a job and its item as queue and history list it, or nil if there is none.
func (s *Server) findJob(ctx context.Context, id string) (*object, jsontext.Value, error) {
	queued, state, ended := s.lookUp(id)
	done, err := s.history.load(ctx, ended)
	switch {
	case done != nil:
		o := done.job.object()
		o.Set("outputs", shownOutputs(done.outputs))
		o.Set("execution_status", done.status)
		o.Set("execution_meta", done.meta)
		return o, done.item, nil
	case len(queued) == 0:
		return nil, nil, err
	}
	bodies, err := s.listedBodies(ctx, queued[:1])
	if err != nil {
		return nil, nil, err
	}
	j := queued[0].job(jobPending)
	if state.IsRunning() {
		j.status = jobRunning
	}
	return j.object(), queued[0].item(bodies[0]), nil
}

// cancelJob is POST /api/jobs/{id}/cancel.
func (s *Server) cancelJob(w http.ResponseWriter, r *http.Request) {
	s.cancelAll(w, []string{r.PathValue("id")})
}

// cancelAll cancels prompts and answers whether there was any.
func (s *Server) cancelAll(w http.ResponseWriter, ids []string) {
	cancelled := false
	for _, id := range ids {
		found, err := s.cancel(id)
		if err != nil {
			s.refuse(w, err)
			return
		}
		cancelled = cancelled || found
	}
	answer(w, http.StatusOK, fields("cancelled", cancelled).JSON())
}

var uuidText = regexp.MustCompile(`^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$`)

// cancelJobs is POST /api/jobs/cancel.
func (s *Server) cancelJobs(w http.ResponseWriter, r *http.Request) {
	o, ok := s.readJSON(w, r)
	if !ok {
		return
	}
	ids, err := elements(firstOf(o, "job_ids"))
	if err != nil {
		jobProblem(w, http.StatusBadRequest, "job_ids must be a list")
		return
	}
	var names, invalid []string
	for _, v := range ids {
		id, ok := asText(v)
		if !ok {
			id = string(v)
		}
		if !ok || !uuidText.MatchString(id) && !s.knows(id) {
			invalid = append(invalid, id)
		}
		names = append(names, id)
	}
	if invalid != nil {
		answer(w, http.StatusBadRequest, fields("error", "job_ids contains invalid id(s)", "invalid_ids", invalid).JSON())
		return
	}
	s.cancelAll(w, names)
}

// knows reports whether a prompt of that id waits, runs or is done. A stored prompt may have any text as its id.
func (s *Server) knows(id string) bool {
	queued, _, ended := s.lookUp(id)
	return len(queued) > 0 || ended != nil
}

func firstOf(o *object, name string) jsontext.Value {
	v, _ := o.Get(name)
	return v
}
