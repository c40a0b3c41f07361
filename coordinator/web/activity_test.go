// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"encoding/json"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/internal/activity"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// tracked adds a tracker to the test's cluster. Only the deployments in plans exist.
type tracked struct {
	Forwards
	tracker *activity.Tracker
	plans   map[string]*pb.Plan
}

func (f tracked) Activity() *activity.Tracker { return f.tracker }

func (f tracked) Deployment(_ context.Context, name string) (endpoint.Deployment, error) {
	if p := f.plans[name]; p != nil {
		return endpoint.Deployment{Plan: p}, nil
	}
	return endpoint.Deployment{}, fail(CodeNotFound, "no deployment %s", name)
}

// newTrackedRig returns a rig whose own client has run "own", and whose peer's client has run the
// other deployments, all on the first plan of the deployment with the id "id".
func newTrackedRig(t *testing.T) *rig {
	t.Helper()
	plan := func(id string, epoch uint64) *pb.Plan {
		return &pb.Plan{DeploymentId: id, Epoch: epoch, Stages: []*pb.Stage{{NodeName: "den", Forecast: &pb.StageForecast{ComputeSeconds: 1}}}}
	}
	record := func(names ...string) *activity.Tracker {
		tracker, began := activity.NewTracker(nil), time.Now()
		for _, name := range names {
			key := activity.Key{Deployment: name}
			tracker.Begin(activity.Request{Key: key, Began: began}).Done(&activity.Answer{
				Plan: plan("id", 1), Stages: []*pb.StageTiming{{}}, Attempted: began, Ended: began.Add(time.Second),
			})
			tracker.End(key)
		}
		return tracker
	}
	theirs, err := json.Marshal(record("theirs", "moved", "replaced", "removed").Activities(time.Now()))
	if err != nil {
		t.Fatal(err)
	}
	return newRig(t, func(c *Config) {
		c.Forwards = tracked{c.Forwards, record("own"), map[string]*pb.Plan{
			"own": plan("id", 1), "theirs": plan("id", 1), "moved": plan("id", 2), "replaced": plan("other", 1), "unplaced": {},
		}}
		c.Dashboard.PeerActivities = func(context.Context) [][]byte { return [][]byte{nil, []byte("{"), theirs} }
	})
}

func TestActivitiesOfAllCoordinators(t *testing.T) {
	all := newTrackedRig(t).server.activities(t.Context())
	if len(all) != 3 || all["own"].Timeline == nil || all["theirs"].Timeline == nil || all["moved"].Timeline != nil || all["moved"].Step != 1 {
		t.Errorf("%+v", all)
	}
}

func TestWaitForAnotherRunHasItsRemainingTime(t *testing.T) {
	theirs, _ := json.Marshal(map[string]activity.Activity{"theirs": {SecondsLeft: 30, EndsAt: time.Now().Add(time.Hour)}})
	r := newRig(t, func(c *Config) {
		c.Forwards = struct {
			tracked
			runRegistry
		}{tracked{c.Forwards, activity.NewTracker(nil), map[string]*pb.Plan{"theirs": {}}}, c.Forwards.(runRegistry)}
		c.Dashboard.PeerActivities = func(context.Context) [][]byte { return [][]byte{theirs} }
	})
	r.open["other\x00run"], r.specs["d"] = true, &pb.DeploymentSpec{Name: "d"}
	r.plan.Eviction = &pb.Eviction{Waiting: true, BlockedBy: []string{"unknown", "theirs"}}
	for _, body := range [][]byte{r.do("all", "POST", "/v1/deployments", acquiring("r", "m")).body, r.do("all", "GET", "/v1/deployments/d", nil).body} {
		if !strings.Contains(string(body), `"seconds_left":30`) {
			t.Errorf("no remaining time in %s", body)
		}
	}
}

// traceAnswers provokes the answers of GET /v1/deployments/{name}/trace.
func (r *rig) traceAnswers() {
	r.Helper()
	with := newTrackedRig(r.T)
	with.api = r.api
	for name, processes := range map[string]int{"own": 2, "theirs": 2, "moved": 1, "unplaced": 0, "removed": 0} {
		a := with.do("watch", "GET", "/v1/deployments/"+name+"/trace", nil)
		if strings.Count(string(a.body), "process_name") != processes || (processes == 0) != (a.status == http.StatusNotFound) {
			r.Errorf("trace of %s: %d %s", name, a.status, a.body)
		}
	}
}

func TestRunHeaders(t *testing.T) {
	r := newRig(t)
	send := func(steps, label string) reply {
		req := r.request(t.Context(), "all", "POST", forwardPath, pack(t, map[string]string{"run": "r"}, usualInputs()...))
		req.Header.Set(headerSteps, steps)
		req.Header.Set(headerLabel, label)
		return r.send(req)
	}
	for header, a := range map[string]reply{headerSteps: send("-1", ""), headerLabel: send("20", "100%")} {
		if e := a.failure(t); e.Code != CodeBadRequest || !strings.Contains(e.Message, header) {
			t.Errorf("%s: %v", header, e)
		}
	}
	if a := send("20", "%3Cb%3E%E7%8C%AB+"); a.status != http.StatusOK {
		t.Fatalf("%d %s", a.status, a.body)
	}
	r.cluster.mu.Lock()
	defer r.cluster.mu.Unlock()
	if f := r.cluster.forwards[0]; f.Steps != 20 || f.Label != "<b>猫+" {
		t.Errorf("steps %d, label %q", f.Steps, f.Label)
	}
}
