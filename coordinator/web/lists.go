// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"os"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/specs"
	"github.com/distorch/distorch/internal/problems"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/wire"
	"github.com/distorch/distorch/model/taehv"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

type nodeView struct {
	Name     string       `json:"name"`
	ID       string       `json:"id"`
	NodeName string       `json:"node_name"` // the same, as all answers call them
	NodeID   string       `json:"node_id"`
	Address  string       `json:"address"`
	State    string       `json:"state"`
	Devices  []deviceView `json:"devices"`
	Models   []string     `json:"models"`

	// CoordinatorHost is the machine's host name, if the node runs in this coordinator's process.
	CoordinatorHost string    `json:"coordinator_host,omitempty"`
	Condition       string    `json:"condition,omitempty"`   // why it cannot help: see package problems
	Version         string    `json:"version,omitempty"`     // of its agent
	Link            *linkView `json:"link,omitempty"`        // nil until it has been measured
	DirectJobs      string    `json:"direct_jobs,omitempty"` // for the calling client
	ConfinesGuests  bool      `json:"confines_guests,omitempty"`
	AllowsAllNodes  bool      `json:"allows_all_nodes,omitempty"`

	// CommittableBytes is the further memory that Windows can commit now, if the node runs on the calling client's machine.
	CommittableBytes uint64 `json:"committable_bytes,omitempty"`
	// PinnableBytes is the RAM that its agent may pin. It is nil if there is no limit.
	PinnableBytes *uint64 `json:"pinnable_bytes,omitempty"`
}

type linkView struct {
	BytesPerSecond float64 `json:"bytes_per_second"`
	LatencySeconds float64 `json:"latency_seconds"`
}

type deviceView struct {
	Name   string   `json:"name"`
	UUID   string   `json:"uuid,omitempty"` // the same in every program, unlike the name
	Kind   string   `json:"kind"`
	Model  string   `json:"model"`
	Memory uint64   `json:"memory"`         // bytes that distorch may use
	Free   uint64   `json:"free"`           // of these, what no plan counts on
	Class  []string `json:"class"`          // numerics classes
	Lost   string   `json:"lost,omitempty"` // why it is not used any more

	EmulatedDTypes []string `json:"emulated_dtypes,omitempty"` // that it multiplies slowly or wrongly
	Driver         string   `json:"driver,omitempty"`          // the version of its driver

	IsIntegrated bool   `json:"integrated,omitempty"` // a GPU in the processor, beside a discrete one
	OtherUse     string `json:"other_use,omitempty"`  // gpu_busy or comfyui while another program uses it
	IsFull       bool   `json:"full,omitempty"`       // other programs hold memory that a model needs

	// SlotRate is the measured rate between the device and shared RAM, in the slower direction.
	SlotRate float64 `json:"slot_bytes_per_second,omitempty"`
}

func (s *Server) nodes(w http.ResponseWriter, r *http.Request, c Client) error {
	all, err := s.cfg.Control.ListNodes(r.Context(), &pb.ListNodesRequest{CommitLimit: true})
	if err != nil {
		return err
	}
	deployed, err := s.cfg.Control.Status(r.Context(), &pb.StatusRequest{})
	if err != nil {
		return err
	}
	views, local := []nodeView{}, ""
	if s.cfg.LocalNode != nil {
		local = s.cfg.LocalNode()
	}
	for _, n := range all.Nodes {
		taken := coordinator.Taken(n.Record.Id, deployed.Deployments)
		v := nodeView{Name: n.Record.Name, ID: n.Record.Id, NodeName: n.Record.Name, NodeID: n.Record.Id, Address: n.Record.Address, State: "ready", Devices: []deviceView{}, Models: append([]string{}, n.Models...)}
		v.Condition, v.Version = problems.Condition(n.Record, n.Problems), n.Record.Version
		v.DirectJobs = coordinator.DirectJobsOf(n.Record, c.Name)
		v.CommittableBytes, v.PinnableBytes = n.GetCommittableBytes(), n.Record.PinnedMemoryBytes
		v.ConfinesGuests = n.Record.GetDirectJobs().GetConfinesReads()
		v.AllowsAllNodes = n.Record.GetDirectJobs().GetAllowsAllNodes()
		if rate := n.GetLink().GetNicBytesPerSecond(); rate > 0 {
			v.Link = &linkView{BytesPerSecond: rate, LatencySeconds: n.GetLink().GetLatency().AsDuration().Seconds()}
		}
		for _, d := range n.Record.Devices {
			most := d.MemoryAllocatableBytes
			v.Devices = append(v.Devices, deviceView{
				Name: d.Name, UUID: d.Uuid, Kind: cmp.Or(d.Kind, "cpu"), Model: d.Model, Memory: most, Driver: findDriverVersion(n.Record, d.Name),
				Free: most - min(most, taken[d.Name]), Class: append([]string{}, d.NumericsClasses...), EmulatedDTypes: d.EmulatedDtypes,
				IsIntegrated: convert.IsIntegratedGPU(n.Record, d), OtherUse: d.OtherUse, IsFull: problems.IsGPUFull(n.Problems, d.Name),
				SlotRate: min(d.HostToDeviceBytesPerSecond, d.DeviceToHostBytesPerSecond),
			})
		}
		if n.Record.Id == local {
			v.CoordinatorHost, _ = os.Hostname() // clients also compare addresses
		}
		for _, d := range n.Record.Lost {
			lost := deviceView{Name: d.Name, Kind: d.Kind, Model: d.Model, Class: []string{}, Lost: d.Reason, OtherUse: d.OtherUse}
			for _, seen := range n.Record.SeenDevices {
				if seen.UsedAs == d.Name {
					lost.UUID = seen.Uuid
				}
			}
			v.Devices = append(v.Devices, lost)
		}
		views = append(views, v)
	}
	writeJSON(w, http.StatusOK, map[string]any{
		"nodes": views, "absent": describeAbsent(all.Absent, time.Now()), "excludes_devices": true,
	})
	return nil
}

// findDriverVersion returns the version of a device's driver, or "" if the agent reports none.
func findDriverVersion(node *pb.NodeRecord, device string) string {
	for _, seen := range node.SeenDevices {
		if seen.UsedAs == device {
			return seen.DriverVersion
		}
	}
	return ""
}

// absentView is a node that has joined and is not registered.
type absentView struct {
	Name      string `json:"name"`
	Seconds   int64  `json:"seconds"`   // since it left; 0 until the leader has recorded that
	Measuring bool   `json:"measuring"` // its agent is starting
}

func describeAbsent(nodes []*pb.AbsentNode, now time.Time) []absentView {
	views := []absentView{}
	for _, n := range nodes {
		seconds := now.Unix() - cmp.Or(n.SinceUnix, now.Unix())
		views = append(views, absentView{Name: n.Name, Seconds: max(0, seconds), Measuring: n.Measuring})
	}
	return views
}

type modelView struct {
	ID           string   `json:"id"`
	Name         string   `json:"name"`
	Architecture string   `json:"architecture"`
	Variant      string   `json:"variant"`
	Bytes        uint64   `json:"bytes"`
	Blocks       uint32   `json:"blocks"`
	DType        string   `json:"dtype"` // that it computes in unless a deployment says otherwise
	Problem      string   `json:"problem"`
	Holders      []string `json:"holders"` // names of nodes that have the file
}

func newModelView(m *pb.ModelStatus) modelView {
	r := m.Record
	return modelView{
		ID: r.Id, Name: r.Name, Architecture: r.Architecture, Variant: r.Variant, Bytes: r.FileBytes, Blocks: m.Blocks,
		DType: r.DefaultDtype, Problem: m.Problem, Holders: append([]string{}, m.Holders...),
	}
}

func (s *Server) models(w http.ResponseWriter, r *http.Request, _ Client) error {
	all, err := s.cfg.Control.ListModels(r.Context(), &pb.ListModelsRequest{})
	if err != nil {
		return err
	}
	views := []modelView{}
	for _, m := range all.Models {
		if m.Record.Architecture != taehv.Name { // node packs offer this list as diffusion models
			views = append(views, newModelView(m))
		}
	}
	writeJSON(w, http.StatusOK, map[string]any{"models": views})
	return nil
}

// fullModelView is what a program needs to stand for the model.
type fullModelView struct {
	modelView
	Parameters map[string]json.RawMessage `json:"parameters"`
	Latent     *arch.Latent               `json:"latent"`
	References []string                   `json:"reference_methods"` // in the order of the word ref_method
	Asked      bool                       `json:"references_asked"`  // it takes reference latents only where a request names a method
	Unread     []string                   `json:"unread"`            // inputs that ComfyUI gives such a model, which makes no use of them
	Prepares   []string                   `json:"prepares"`          // methods of ComfyUI's class that hand on what they get, since the cluster does the same
	Unpadded   bool                       `json:"unpadded"`          // a text comes without the rows that attention_mask leaves out
	UNetConfig map[string]int64           `json:"unet_config"`       // what ComfyUI's detection may take for granted
	Inputs     []inputView                `json:"inputs"`
	Step       []string                   `json:"step_inputs"` // what else comes with every step, by ComfyUI's names
	Tensors    []tensorView               `json:"tensors"`
	Pair       *pairView                  `json:"pair,omitempty"` // that the model is of, by the names of its files

	OtherMethod        string   `json:"other_reference_method"`        // used for an unknown name; empty: such names are refused
	UnsupportedMethods []string `json:"unsupported_reference_methods"` // refused in spite of OtherMethod
	AnyPooled          bool     `json:"any_pooled"`                    // y is zeros if the text encoder returns none
	ConnectedWidth     int64    `json:"connected_text_width"`          // of text after the connectors; 0: the family has none
}

// pairView are two models, by id, of which one is used at a time.
type pairView struct {
	First  string `json:"first"` // for the higher noise levels
	Second string `json:"second"`
}

type inputView struct {
	Name  string   `json:"name"`
	Dims  []string `json:"dims"`
	Words []string `json:"words"` // of a workload, that dimensions tell; "" where one does not
	Units []int64  `json:"units"` // of the words
	DType string   `json:"dtype"`
}

type tensorView struct {
	Name  string  `json:"name"`
	Shape []int64 `json:"shape"`
	DType string  `json:"dtype"`
}

// inputNames are those of forwards, where the graph has others.
func inputName(name string) string {
	if k, ok := strings.CutPrefix(name, "ref."); ok {
		return "ref_latents." + k
	}
	return name
}

func graphName(name string) string {
	if k, ok := strings.CutPrefix(name, "ref_latents."); ok {
		return "ref." + k
	}
	return name
}

func (s *Server) model(w http.ResponseWriter, r *http.Request, _ Client) error {
	ref := r.PathValue("model")
	all, err := s.cfg.Control.ListModels(r.Context(), &pb.ListModelsRequest{LookFor: ref})
	if err != nil {
		return err
	}
	id, err := coordinator.FindModel(all.Models, nil, ref)
	if status.Code(err) == codes.NotFound { // a file may have come a moment ago
		if all, err = s.cfg.Control.ListModels(r.Context(), &pb.ListModelsRequest{Look: true, LookFor: ref}); err != nil {
			return err
		}
		id, err = coordinator.FindModel(all.Models, all.Unused, ref)
	}
	if err != nil {
		return err
	}
	if all, err = s.cfg.Control.ListModels(r.Context(), &pb.ListModelsRequest{GraphOf: id}); err != nil {
		return err
	}
	i := slices.IndexFunc(all.Models, func(m *pb.ModelStatus) bool { return m.Record.Id == id })
	if i < 0 {
		return fail(CodeNotFound, "model %s has left the cluster", id)
	}
	m := all.Models[i]
	v := fullModelView{modelView: newModelView(m), Parameters: map[string]json.RawMessage{}, References: []string{}, UnsupportedMethods: []string{}, Unread: []string{}, Prepares: []string{}, UNetConfig: map[string]int64{}, Inputs: []inputView{}, Step: []string{}, Tensors: []tensorView{}}
	for name, value := range m.Record.HyperParameters {
		if json.Valid([]byte(value)) {
			v.Parameters[name] = json.RawMessage(value)
		}
	}
	var stored map[string]tensor.Shape
	if p, err := specs.Params(m.Record); err == nil {
		t := p.Traits()
		v.Latent, v.Unpadded, v.AnyPooled = &t.Latent, t.Unpadded, t.AnyPooled
		maps.Copy(v.UNetConfig, t.UNetConfig)
		v.References = append(v.References, t.References.Methods...)
		v.Asked, v.OtherMethod, v.ConnectedWidth = t.References.NeedsMethod, t.References.Fallback, t.ConnectedWidth
		v.UnsupportedMethods = append(v.UnsupportedMethods, t.References.Unsupported...)
		v.Unread = append(v.Unread, t.IgnoredInputs...)
		v.Prepares = append(v.Prepares, t.PrepareMethods...)
		v.Step = append(v.Step, t.Step.Names...)
		stored = p.Names().Shapes
	}
	if g, err := wire.FromProto(m.Record.Graph); m.Record.Graph != nil && err == nil {
		v.Inputs = inputViews(g)
	}
	for _, t := range m.Record.Weights {
		shape := append([]int64{}, t.Shape...)
		if s, ok := stored[t.Name]; ok {
			shape = s
		}
		v.Tensors = append(v.Tensors, tensorView{t.Name, shape, t.Dtype})
	}
	if first, second := coordinator.Pair(all.Models, id); first != "" {
		v.Pair = &pairView{first, second}
	}
	writeJSON(w, http.StatusOK, v)
	return nil
}

// inputViews are the inputs that a client gives: those that the family makes itself
// are not its concern.
func inputViews(g *graph.Model) []inputView {
	out, step := []inputView{}, families.StepInputs(g.Arch)
	for _, in := range g.Inputs {
		if in.PerStep && step.Inputs != nil && !step.Takes(in.Name) {
			continue
		}
		v := inputView{Name: inputName(in.Name), Dims: []string{}, Words: []string{}, Units: []int64{}, DType: "F32"}
		for _, e := range in.Shape {
			word, unit := "", int64(0)
			i := slices.IndexFunc(g.Dims, func(d graph.Dim) bool { return e.Kind == graph.ExprDim && d.Name == e.Name && d.Derived == nil })
			if i >= 0 {
				word, unit = g.Dims[i].Request, g.Dims[i].Unit
			}
			v.Dims, v.Words, v.Units = append(v.Dims, fmt.Sprint(e)), append(v.Words, word), append(v.Units, unit)
		}
		out = append(out, v)
	}
	return out
}
