// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"cmp"
	"encoding/json"
	"maps"
	"net/http"
	"strconv"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/distorch/distorch/coordinator/internal/deployments"
	"github.com/distorch/distorch/coordinator/internal/faults"
	"github.com/distorch/distorch/coordinator/internal/readiness"
	"github.com/distorch/distorch/coordinator/view"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/placement/report"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// specBody is a deployment as a client asks for it.
type specBody struct {
	Model       string           `json:"model"`
	Workload    map[string]int64 `json:"workload"` // words of the model's dimensions, and in_flight
	DType       string           `json:"dtype,omitempty"`
	VirtualVRAM uint64           `json:"virtual_vram,omitempty"` // bytes
	Allocation  string           `json:"allocation,omitempty"`
	Compat      string           `json:"compat,omitempty"`
	Fit         string           `json:"fit,omitempty"`
	Storage     string           `json:"storage,omitempty"`
	Compute     string           `json:"compute,omitempty"`
	Rebalance   string           `json:"rebalance,omitempty"`
	Split       string           `json:"split,omitempty"`
	Numerics    string           `json:"numerics,omitempty"`
	KV          string           `json:"kv,omitempty"`
	StateBits   uint32           `json:"state_bits,omitempty"`
	Causal      bool             `json:"causal,omitempty"`
	Precision   string           `json:"precision,omitempty"`
	Kernels     string           `json:"kernels,omitempty"`
	Objective   string           `json:"objective,omitempty"`
	Reserve     uint64           `json:"reserve,omitempty"` // bytes
	Excludes    []string         `json:"excludes,omitempty"`
	LoRAs       []specLoRA       `json:"loras,omitempty"`
	With        string           `json:"with,omitempty"` // of a pair: the second model
	Recorded    *recordedBody    `json:"recorded,omitempty"`
}

// specLoRA is a LoRA file of the cluster, by id or name.
type specLoRA struct {
	ID       string  `json:"id,omitempty"`
	Name     string  `json:"name,omitempty"`
	Mode     string  `json:"mode,omitempty"`
	Strength float64 `json:"strength"`
}

const inFlightWord = "in_flight"

func (b specBody) proto(name string) (*pb.DeploymentSpec, error) {
	if _, only := b.Workload[inFlightWord]; b.Recorded == nil && (len(b.Workload) == 0 || only && len(b.Workload) == 1) {
		return nil, fail(CodeBadRequest, `the spec has no image size: add "workload", such as {"width":1024,"height":1024}`)
	}
	w := &pb.Workload{Dims: map[string]int64{}}
	for word, n := range b.Workload {
		switch {
		case word == inFlightWord && (n < 0 || n > 1<<16):
			return nil, fail(CodeBadRequest, "workload: in_flight is %d; use 1 to 64, or leave it out", n)
		case word == inFlightWord:
			w.InFlight = uint32(n)
		default:
			w.Dims[word] = n
		}
	}
	spec := &pb.DeploymentSpec{
		Name: name, Model: b.Model, Workload: w, Dtype: b.DType, Allocation: b.Allocation, Compat: b.Compat, VirtualVramBytes: b.VirtualVRAM,
		Fit: b.Fit, Storage: b.Storage, Compute: b.Compute, Rebalance: b.Rebalance, Split: b.Split, Numerics: b.Numerics, Kv: b.KV, Objective: b.Objective, ReserveBytes: b.Reserve, Excludes: b.Excludes,
		With: b.With, Precision: b.Precision, Kernels: b.Kernels, StateBits: b.StateBits, Causal: b.Causal,
	}
	if b.Recorded != nil {
		spec.Recorded = &pb.RecordedModel{Part: b.Recorded.Part}
	}
	for _, l := range b.LoRAs {
		spec.Loras = append(spec.Loras, &pb.LoRA{Id: l.ID, Name: l.Name, Mode: l.Mode, Strength: float32(l.Strength)})
	}
	return spec, nil
}

func newSpecBody(s *pb.DeploymentSpec) specBody {
	b := specBody{
		Model: cmp.Or(s.GetModelName(), s.GetModel()), Workload: maps.Clone(s.GetWorkload().GetDims()), DType: s.GetDtype(), VirtualVRAM: s.GetVirtualVramBytes(),
		Allocation: s.GetAllocation(), Compat: s.GetCompat(), Fit: s.GetFit(), Storage: s.GetStorage(), Compute: s.GetCompute(), Rebalance: s.GetRebalance(), Split: s.GetSplit(), Numerics: s.GetNumerics(), KV: s.GetKv(), Objective: s.GetObjective(), Reserve: s.GetReserveBytes(), Excludes: s.GetExcludes(),
		With: s.GetWith(), Precision: s.GetPrecision(), Kernels: s.GetKernels(), StateBits: s.GetStateBits(), Causal: s.GetCausal(),
	}
	if r := s.GetRecorded(); r != nil {
		b.Recorded = &recordedBody{Part: r.Part}
	}
	if b.Workload == nil {
		b.Workload = map[string]int64{}
	}
	b.Workload[inFlightWord] = int64(s.GetWorkload().GetInFlight())
	for _, l := range s.GetLoras() {
		if l.GetBrought() {
			continue // they come and go with forwards
		}
		b.LoRAs = append(b.LoRAs, specLoRA{l.GetId(), l.GetName(), l.GetMode(), float64(l.GetStrength())})
	}
	return b
}

// forecastView has, beside what every answer says, older names of the same.
type forecastView struct {
	report.Forecast
	Step    float64 `json:"step_s"` // of one forward alone
	Pair    float64 `json:"pair_s"` // cond and uncond, both in flight
	Compute float64 `json:"compute_s"`
	Expand  float64 `json:"expand_s"`
	Hop     float64 `json:"hop_s"`
	Waiting float64 `json:"waiting_s"`
	Load    float64 `json:"load_s"`
	Switch  float64 `json:"switch_s,omitempty"` // until it can compute when the other model of a pair did
}

func newForecastView(p *pb.Forecast) *forecastView {
	if p == nil {
		return nil
	}
	f := view.Forecast(p)
	return &forecastView{f, f.Forward, f.Pair, f.Compute, f.Dequantise, f.Hop, f.Waiting, f.Load, f.Switch}
}

type stageView struct {
	view.Stage
	Class string `json:"class"` // older than numerics_class
}

type loraView struct {
	ID       string   `json:"id"`
	Name     string   `json:"name"`
	Mode     string   `json:"mode"`
	Strength float32  `json:"strength"`
	Layers   uint32   `json:"layers"`
	Notes    []string `json:"notes"`
}

type deploymentView struct {
	Name       string        `json:"name"`
	State      string        `json:"state"`
	Message    string        `json:"message"`
	Client     string        `json:"client"`             // that made it; empty: an operator
	Location   string        `json:"location,omitempty"` // of a cache entry: gpu, ram, unloaded
	Epoch      uint64        `json:"epoch"`
	Generation uint64        `json:"generation"`
	Spec       specBody      `json:"spec"`
	ModelID    string        `json:"model_id"`
	Content    string        `json:"content"`  // hash of the model's file; empty: not known when it was placed
	Replaced   bool          `json:"replaced"` // a file was replaced after it was deployed
	Plan       []stageView   `json:"plan"`
	Forecast   *forecastView `json:"forecast"`
	Numerics   string        `json:"numerics"`
	Notes      []string      `json:"notes,omitempty"` // of its plan
	LoRAs      []loraView    `json:"loras"`
	Loaded     uint64        `json:"loaded_bytes"`
	Total      uint64        `json:"total_bytes"`
	Second     string        `json:"second,omitempty"` // of a pair: the deployment of the other model
	First      string        `json:"first,omitempty"`  // of that one: this one

	Quarantines []view.Quarantine `json:"quarantines,omitempty"`
	Former      *view.Former      `json:"former,omitempty"`

	ComfyUIAlone *report.ComfyUIAlone `json:"comfyui_alone,omitempty"`
	Recorded     *view.Recorded       `json:"recorded,omitempty"`
	Detail       string               `json:"loading_detail,omitempty"`
	SecondsLeft  float64              `json:"seconds_left"`
	UnreadyNodes []string             `json:"unready_nodes,omitempty"`
	Fault        *faultView           `json:"fault,omitempty"`
}

func newDeploymentView(d *pb.DeploymentStatus) deploymentView {
	p := d.GetPlan()
	v := deploymentView{
		Name: d.Spec.GetName(), State: deployments.StateOf(d), Message: d.GetMessage(), Client: d.Spec.GetClient(), Epoch: p.GetEpoch(), Generation: d.Spec.GetGeneration(),
		Spec: newSpecBody(d.Spec), Plan: []stageView{}, Forecast: newForecastView(p.GetForecast()), Numerics: p.GetNumerics(), LoRAs: []loraView{},
		Location: d.GetCache().GetLocation(), Second: d.Spec.GetSecond(), First: d.Spec.GetFirst(), Quarantines: view.Quarantines(d), Former: view.FormerPlan(d), Notes: p.GetNotes(),
	}
	v.ComfyUIAlone, v.Recorded = view.ComfyUIAlone(p), view.NewRecorded(d.Spec.GetRecorded())
	v.Detail, v.SecondsLeft, v.UnreadyNodes = readiness.LoadingDetail(d), readiness.SecondsLeft(d), readiness.UnreadyNodes(d)
	v.Fault = newFaultView(d.GetFault())
	v.ModelID, v.Content, v.Replaced = d.Spec.GetModel(), p.GetContent(), len(d.GetReplacements()) > 0
	if next := d.GetReplacements()[v.ModelID]; v.Client != "" && next != "" && next != v.ModelID {
		v.Spec.Model = v.ModelID // The name now means the new file, which this deployment does not run.
	}
	for _, one := range view.Stages(p) {
		v.Plan = append(v.Plan, stageView{one, one.Class})
	}
	for _, l := range p.GetLoras() {
		v.LoRAs = append(v.LoRAs, loraView{l.Id, l.Name, l.Mode, l.Strength, l.Layers, append([]string{}, l.Notes...)})
	}
	for _, o := range d.Observed {
		if o.Epoch == p.GetEpoch() && o.DeploymentId == p.GetDeploymentId() {
			v.Loaded += o.LoadedBytes
			v.Total += o.TotalBytes
		}
	}
	return v
}

func settled(state string) bool {
	return state == deployments.Ready || state == deployments.Failed || state == deployments.Infeasible
}

func (s *Server) deployments(w http.ResponseWriter, r *http.Request, _ Client) error {
	all, err := s.cfg.Control.Status(r.Context(), &pb.StatusRequest{})
	if err != nil {
		return err
	}
	views := []deploymentView{}
	for _, d := range all.Deployments {
		views = append(views, newDeploymentView(d))
	}
	writeJSON(w, http.StatusOK, map[string]any{"deployments": views})
	return nil
}

const (
	maxWait = time.Minute
	// renewEvery is the interval at which a waiting request renews its reservation.
	renewEvery = time.Second
)

// deployment answers at once or, with wait, when the deployment is ready or
// cannot become so by itself. With wait, an evicted deployment is loaded.
func (s *Server) deployment(w http.ResponseWriter, r *http.Request, _ Client) error {
	wait := time.Duration(0)
	if text := r.URL.Query().Get("wait"); text != "" {
		var err error
		if wait, err = time.ParseDuration(text); err != nil || wait < 0 || wait > maxWait {
			return fail(CodeBadRequest, "wait=%.20s: use a time of at most %s, such as 30s", text, maxWait)
		}
	}
	over := time.NewTimer(wait)
	defer over.Stop()
	for {
		changed := s.cfg.Control.Changed()
		v, err := s.status(r, r.PathValue("name"), wait > 0)
		if err != nil {
			return err
		}
		if wait > 0 && !settled(v.State) {
			select {
			case <-changed:
				continue
			case <-time.After(renewEvery):
				continue
			case <-over.C:
			case <-r.Context().Done():
				return r.Context().Err()
			}
		}
		writeJSON(w, http.StatusOK, v)
		return nil
	}
}

func (s *Server) status(r *http.Request, name string, load bool) (deploymentView, error) {
	res, err := s.cfg.Control.Status(r.Context(), &pb.StatusRequest{Name: name, Load: load})
	if err != nil {
		return deploymentView{}, err
	}
	if len(res.Deployments) != 1 {
		return deploymentView{}, fail(CodeNotFound, "no deployment %.80q here", name)
	}
	v := newDeploymentView(res.Deployments[0])
	if err := pausedError(res.Deployments[0].GetPlan()); err != nil && load && v.State == deployments.Infeasible {
		return v, err
	}
	if blockers := res.Deployments[0].GetPlan().GetEviction().GetBlockedBy(); len(blockers) > 0 {
		v.SecondsLeft = s.runSecondsLeft(r.Context(), blockers)
	}
	return v, nil
}

type planView struct {
	Feasible bool            `json:"feasible"`
	Message  string          `json:"message"`
	Text     string          `json:"text"`
	Forecast *forecastView   `json:"forecast"`
	Numerics string          `json:"numerics"`
	Report   json.RawMessage `json:"report"` // docs/schema/plan.schema.json
}

// plan is that of a new deployment, or of one whose place it would take.
func (s *Server) plan(w http.ResponseWriter, r *http.Request, c Client) error {
	var b specBody
	if err := s.readJSON(w, r, "a deployment's spec", &b); err != nil {
		return err
	}
	spec, err := s.readSpec(r.Context(), c, b, r.URL.Query().Get("deployment"))
	if err != nil {
		return err
	}
	req := &pb.PlanRequest{Spec: spec}
	if r.URL.Query().Get("verdict") == "true" {
		text := cmp.Or(r.URL.Query().Get("steps"), "0")
		steps, err := strconv.ParseInt(text, 10, 32)
		if err != nil || steps < 0 {
			return fail(CodeBadRequest, "steps %.40q: give the sampler's number of steps, or 0 for the model's usual number", text)
		}
		req.Options = &pb.PlanOptions{DefaultWorkload: spec.GetName() == "", Steps: int32(steps)}
	}
	p, err := s.cfg.Control.Plan(r.Context(), req)
	if err != nil {
		return err
	}
	why := cmp.Or(p.Plan.GetInfeasible(), p.Second.GetPlan().GetInfeasible())
	v := planView{Feasible: why == "", Message: why, Text: p.Explanation, Forecast: newForecastView(p.Plan.GetForecast()), Numerics: p.Plan.GetNumerics(), Report: p.Report}
	if v.Feasible {
		v.Message = "it fits"
	}
	if len(v.Report) == 0 {
		v.Report = json.RawMessage("null")
	}
	writeJSON(w, http.StatusOK, v)
	return nil
}

// deploy writes what the client wants. A spec that fits nowhere is refused and
// nothing is written; the same again changes nothing.
func (s *Server) deploy(w http.ResponseWriter, r *http.Request, c Client) error {
	var b specBody
	if err := s.readJSON(w, r, "a deployment's spec", &b); err != nil {
		return err
	}
	name := r.PathValue("name")
	spec, err := s.readSpec(r.Context(), c, b, name)
	if err != nil {
		return err
	}
	p, err := s.cfg.Control.Plan(r.Context(), &pb.PlanRequest{Spec: spec})
	if err != nil {
		return err
	}
	if err := cmp.Or(pausedError(p.Plan), pausedError(p.Second.GetPlan())); err != nil {
		return err
	}
	if why := cmp.Or(p.Plan.GetInfeasible(), p.Second.GetPlan().GetInfeasible()); why != "" {
		refusal := &Error{CodeConflict, "deployment " + name + " fits nowhere: " + why, map[string]any{"feasible": false}}
		return withFault(refusal, cmp.Or(faults.OfSharedRAM(p.Plan), faults.OfSharedRAM(p.Second.GetPlan())))
	}
	if _, err := s.cfg.Control.Deploy(r.Context(), &pb.DeployRequest{Spec: spec, IfChanged: true}); err != nil {
		return err
	}
	v, err := s.status(r, name, true)
	if err != nil {
		return err
	}
	writeJSON(w, http.StatusOK, v)
	return nil
}

func (s *Server) undeploy(w http.ResponseWriter, r *http.Request, _ Client) error {
	name := r.PathValue("name")
	if _, err := s.cfg.Control.Undeploy(r.Context(), &pb.UndeployRequest{Name: name}); err != nil {
		return err
	}
	writeJSON(w, http.StatusOK, map[string]string{"removed": name})
	return nil
}

type lendBody struct {
	Node    string  `json:"node"`
	Device  string  `json:"device"`
	Bytes   uint64  `json:"bytes"`
	Seconds float64 `json:"seconds"`
	Restore bool    `json:"restore"`
}

// lentView is what a node left to other programs.
type lentView struct {
	nodename.On
	Device string  `json:"device"`
	Lent   uint64  `json:"lent_bytes"` // in all
	Free   uint64  `json:"free_bytes"`
	Moved  uint64  `json:"moved_bytes"`
	Took   float64 `json:"took_seconds"`
	Left   float64 `json:"left_seconds"` // until it is taken back; 0: when it is restored

	// older names of the same
	TookS float64 `json:"took_s"`
	LeftS float64 `json:"left_s"`
}

// maxLend is a week.
const maxLend = 7 * 24 * time.Hour

func (s *Server) lend(w http.ResponseWriter, r *http.Request, c Client) error {
	var b lendBody
	if err := s.readJSON(w, r, "the lend request", &b); err != nil {
		return err
	}
	if !(b.Seconds >= 0 && b.Seconds <= maxLend.Seconds()) {
		return fail(CodeBadRequest, "seconds %g: use 0 (until it is restored) to %g", b.Seconds, maxLend.Seconds())
	}
	req := &pb.LendRequest{Node: b.Node, Device: b.Device, Bytes: b.Bytes, Restore: b.Restore}
	if b.Seconds > 0 {
		req.Duration = durationpb.New(time.Duration(b.Seconds * float64(time.Second)))
	}
	res, err := s.cfg.Control.Lend(r.Context(), req)
	if err != nil {
		return err
	}
	s.log.Info("a client borrowed memory", "client", c.Name, "node", res.GetNode(), "device", res.GetDevice(), "bytes", res.GetLentBytes())
	moved := uint64(0)
	for _, st := range res.GetStages() {
		moved += st.GetMovedBytes()
	}
	took, left := res.GetTook().AsDuration().Seconds(), res.GetLeft().AsDuration().Seconds()
	writeJSON(w, http.StatusOK, lentView{
		nodename.Of(res.GetNode(), res.GetNodeId()), res.GetDevice(), res.GetLentBytes(), res.GetFreeBytes(), moved, took, left, took, left,
	})
	return nil
}
