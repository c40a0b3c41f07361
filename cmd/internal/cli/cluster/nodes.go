// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/internal/base/bytesize"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/internal/problems"
	"github.com/distorch/distorch/placement/cluster"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

type nodeView struct {
	Name         string            `json:"name"`
	NodeName     string            `json:"node_name"` // the same as name and id, as all answers call them
	NodeID       string            `json:"node_id"`
	State        string            `json:"state"`           // ready; with --all also measuring and missing
	Since        string            `json:"since,omitempty"` // of a node that is not ready
	ID           string            `json:"id"`
	Address      string            `json:"address"`
	Version      string            `json:"version"`
	Platform     string            `json:"platform"`
	Engine       string            `json:"engine"`
	PID          int64             `json:"pid"`
	Incarnation  string            `json:"incarnation"`
	Labels       map[string]string `json:"labels,omitempty"`
	Devices      []deviceView      `json:"devices"`
	Seen         []gpuView         `json:"seen_devices,omitempty"` // detected GPUs, used or not
	LoadRate     float64           `json:"load_bytes_per_second"`
	NIC          float64           `json:"nic_bytes_per_second"`
	Latency      float64           `json:"latency_seconds"`
	Peers        []peerView        `json:"peers,omitempty"`
	Models       []string          `json:"models"`
	HostMemory   uint64            `json:"host_memory_bytes"`             // RAM for stages, tiers and other nodes' blocks together
	PinnedMemory *uint64           `json:"pinned_memory_bytes,omitempty"` // RAM that may be pinned; absent: no limit
	Donate       uint64            `json:"donate_bytes"`
	HostBus      float64           `json:"host_bus_bytes_per_second,omitempty"` // from RAM to all GPUs, if they share a bus
	Lost         []lostView        `json:"lost_devices,omitempty"`
	Cordoned     bool              `json:"cordoned,omitempty"`  // it gets no new stages
	Draining     bool              `json:"draining,omitempty"`  // and those that it has are moved away
	Signs        *livenessView     `json:"signs,omitempty"`     // with --watch
	Condition    string            `json:"condition,omitempty"` // why it cannot help: unreachable, paused, gpu_unused, other_protocol
	Problems     []problemView     `json:"problems,omitempty"`
}

// livenessView is a node's state in the three failure detectors: lease, heartbeat and gossip. It is
// constant while the node is healthy, so that --watch does not redraw.
type livenessView struct {
	Lease     float64  `json:"lease_seconds"`
	Left      *float64 `json:"lease_left_seconds,omitempty"` // of one that was not renewed in time
	Heartbeat string   `json:"heartbeat"`                    // answers, silent
	Gossip    string   `json:"gossip"`                       // alive, failed, left, unknown
}

func newLivenessView(s *pb.NodeSigns) *livenessView {
	if s == nil {
		return nil
	}
	v := &livenessView{Lease: s.GetLeaseSeconds(), Heartbeat: s.GetHeartbeat(), Gossip: s.GetGossip()}
	if left := s.GetLeaseLeftSeconds(); left < v.Lease/2 { // agents renew it after a third
		v.Left = &left
	}
	return v
}

// cells returns the table cells, which are empty for nil.
func (v *livenessView) cells() []string {
	switch {
	case v == nil:
		return []string{"", "", ""}
	case v.Lease == 0:
		return []string{"none", v.Heartbeat, v.Gossip}
	case v.Left != nil:
		return []string{fmt.Sprintf("%.0f of %.0f s", *v.Left, v.Lease), v.Heartbeat, v.Gossip}
	}
	return []string{fmt.Sprintf("%.0f s", v.Lease), v.Heartbeat, v.Gossip}
}

type deviceView struct {
	Name        string            `json:"name"`
	Model       string            `json:"model"`
	Memory      uint64            `json:"memory_total_bytes"`
	Allocatable uint64            `json:"memory_allocatable_bytes"`
	Threads     uint32            `json:"threads"`
	ISA         string            `json:"isa"`
	Classes     []string          `json:"numerics_classes"`
	Rates       []rateView        `json:"rates"`
	Calibration string            `json:"calibration"` // names the rates
	Learned     []learnedRateView `json:"learned,omitempty"`

	Kind             string     `json:"kind,omitempty"` // cpu, cuda, rocm, xpu, mps, sim
	Simulated        bool       `json:"simulated,omitempty"`
	InRAM            bool       `json:"in_ram,omitempty"` // a GPU whose memory is a part of the node's RAM
	Reserve          uint64     `json:"reserve_bytes"`
	PageableToDevice float64    `json:"pageable_to_device_bytes_per_second,omitempty"`
	HostToDevice     float64    `json:"host_to_device_bytes_per_second,omitempty"`
	DeviceToHost     float64    `json:"device_to_host_bytes_per_second,omitempty"`
	Peers            []pathView `json:"peers,omitempty"`

	Unlike  []batchVarianceView `json:"unlike_rows,omitempty"`
	Kernels []kernelView        `json:"kernels,omitempty"`
}

// kernelView is the trial result of a fused kernel in one compute dtype.
type kernelView struct {
	Kernel       string  `json:"kernel"`
	DType        string  `json:"dtype"`
	Library      string  `json:"library,omitempty"`
	Reason       string  `json:"reason,omitempty"` // why it is left out; absent if it passed
	Slower       bool    `json:"slower,omitempty"` // its only fault is its speed
	Speedup      float64 `json:"speedup,omitempty"`
	Rate         float64 `json:"rate,omitempty"`
	RowAlignment uint32  `json:"row_alignment,omitempty"`
}

// batchVarianceView names a model for which sequence parallelism on a device is not bit-identical
// to a single device.
type batchVarianceView struct {
	Model  string `json:"model"` // id
	Class  string `json:"numerics_class"`
	Reason string `json:"reason"`

	Exchange string `json:"exchange,omitempty"` // heads: members exchange K and V instead; empty: it shares none
	Untried  bool   `json:"untried,omitempty"`  // the check is retried when enough memory is free
}

// pathView is the measured bandwidth from another device of the node.
type pathView struct {
	From string  `json:"from"`
	Rate float64 `json:"bytes_per_second"`
}

// lostView is a device that has disappeared since the agent started.
type lostView struct {
	Name   string `json:"name"`
	Reason string `json:"reason"`
}

func newDeviceView(d *pb.Device) deviceView {
	v := deviceView{
		Name: d.Name, Model: d.Model, Memory: d.MemoryTotalBytes, Allocatable: d.MemoryAllocatableBytes, Threads: d.Threads, ISA: d.Isa,
		Classes: d.NumericsClasses, Rates: []rateView{}, Calibration: d.Calibration,
		Kind: d.Kind, Simulated: d.Simulated, InRAM: d.Apart, Reserve: d.ReserveBytes,
		HostToDevice: d.HostToDeviceBytesPerSecond, PageableToDevice: d.PageableToDeviceBytesPerSecond, DeviceToHost: d.DeviceToHostBytesPerSecond,
	}
	for _, rate := range largestRates(d.Rates) {
		v.Rates = append(v.Rates, rateView{rate.Dtype, rate.LinearFlopsPerSecond, rate.AttentionFlopsPerSecond, rate.ExpandBytesPerSecond})
	}
	for _, f := range d.GetFeedback() {
		v.Learned = append(v.Learned, learnedRateView{f.Dtype, f.Elements, f.Ratio, f.Samples, f.Kernels})
	}
	for _, p := range d.GetPeers() {
		v.Peers = append(v.Peers, pathView{p.Device, p.BytesPerSecond})
	}
	for _, k := range d.GetKernels() {
		v.Kernels = append(v.Kernels, kernelView{k.Role + "=" + k.Name, k.Dtype, k.Library, k.Reason, k.Slower, k.Speedup, k.Rate, k.RowAlignment})
	}
	for _, u := range d.GetUnlikeRows() {
		v.Unlike = append(v.Unlike, batchVarianceView{u.Model, u.NumericsClass, u.Reason, u.Exchange, u.Untried})
	}
	return v
}

// learnedRateView is a correction factor for the calibrated rates, learned from forwards with
// activations of a similar size.
type learnedRateView struct {
	DType    string  `json:"dtype"`
	Elements uint64  `json:"elements"`
	Ratio    float64 `json:"ratio"` // measured time divided by predicted time
	Samples  uint64  `json:"forwards"`
	Kernels  string  `json:"kernels,omitempty"` // of these forwards
}

type rateView struct {
	DType     string  `json:"dtype"`
	Linear    float64 `json:"linear_flops_per_second"`
	Attention float64 `json:"attention_flops_per_second"`
	Expand    float64 `json:"expand_bytes_per_second"`
}

type peerView struct {
	nodename.On         // node is its id here
	Bandwidth   float64 `json:"bytes_per_second"`
	RoundTrip   float64 `json:"round_trip_seconds"`
}

// newNodeView converts a node. Names holds the node names, keyed by node id.
func newNodeView(n *pb.NodeStatus, names map[string]string) nodeView {
	r := n.GetRecord()
	v := nodeView{
		Name: r.GetName(), NodeName: r.GetName(), NodeID: r.GetId(), State: nodeReady, ID: r.GetId(), Address: r.GetAddress(), Version: r.GetVersion(), Platform: r.GetPlatform(),
		Engine: r.GetEngine(), PID: r.GetPid(), Incarnation: r.GetIncarnation(), Labels: r.GetLabels(), LoadRate: r.GetLoadBytesPerSecond(),
		NIC: n.GetLink().GetNicBytesPerSecond(), Latency: n.GetLink().GetLatency().AsDuration().Seconds(),
		Devices: cmdutil.Map(r.GetDevices(), newDeviceView), Seen: cmdutil.Map(r.GetSeenDevices(), newGPUView), Models: append([]string{}, n.Models...),
		HostMemory: r.GetHostMemoryBytes(), PinnedMemory: r.PinnedMemoryBytes, Donate: r.GetDonateBytes(), HostBus: r.GetHostBusBytesPerSecond(),
		Cordoned: n.GetCordoned(), Draining: n.GetDraining(), Signs: newLivenessView(n.GetSigns()),
	}
	v.Condition, v.Problems = describeProblems(n)
	for _, d := range r.GetLost() {
		v.Lost = append(v.Lost, lostView{d.Name, d.Reason})
	}
	for _, p := range n.GetLink().GetPeers() {
		v.Peers = append(v.Peers, peerView{nodename.On{Node: p.Node, NodeName: cmp.Or(names[p.Node], p.Node), NodeID: p.Node}, p.BytesPerSecond, p.RoundTrip.AsDuration().Seconds()})
	}
	return v
}

func (v nodeView) row() []string {
	var devices, memory, compute, rates []string
	for _, d := range v.Devices {
		name := d.Name
		if d.Simulated {
			name += " (simulated)"
		}
		devices = append(devices, name)
		if d.InRAM {
			memory = append(memory, "shared")
		} else {
			memory = append(memory, fmt.Sprintf("%s of %s", bytesize.Memory(d.Allocatable), bytesize.Memory(d.Memory)))
		}
		compute = append(compute, strings.TrimPrefix(fmt.Sprintf("%d %s", d.Threads, d.ISA), "0 ")) // a GPU has no threads
		for i, r := range d.Rates {
			rate := r.DType + " " + output.Rate(r.Linear, "FLOP")
			if i == 0 && len(v.Devices) > 1 {
				rate = d.Name + ": " + rate
			}
			rates = append(rates, rate)
		}
	}
	for _, d := range v.Lost {
		devices = append(devices, d.Name+" (lost)")
	}
	link := ""
	if v.NIC > 0 {
		link = fmt.Sprintf("%s, %s", output.Rate(v.NIC, "B"), output.Seconds(v.Latency))
	}
	join := func(s []string) string { return strings.Join(s, ", ") }
	state := v.State
	switch {
	case v.Draining:
		state = nodeDraining
	case v.Cordoned:
		state = nodeCordoned
	case v.Condition == problems.OtherProtocol:
		state = "other version"
	case v.Condition == problems.GPUUnused:
		state = "GPU unused"
	case v.Condition != "":
		state = v.Condition
	}
	return []string{v.Name, v.Address, state, join(devices), join(memory), join(compute), join(rates), link, join(cmdutil.FirstFew(v.Models))}
}

func newNodes(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "nodes",
		Short: "List the machines with their devices, memory and speed",
		Long: `Lists the nodes with their devices, memory, measured speed and first few model files.
A node is ready, measuring (starting up), missing, cordoned or draining. One that has
joined but cannot help shows unreachable, paused or GPU unused instead of ready. JSON
has that in "condition". Problems appear below the table, each with its cause and fix.

With --watch, three more columns show the failure detectors:

  LEASE       how long the node stays registered without renewing; for
              example "7 of 20 s" if a renewal is late
  HEARTBEAT   whether it answers the coordinator or is silent
  GOSSIP      how the other nodes see it: alive, failed, left or unknown

If a node is silent but alive, the network between it and the coordinator is blocked.
"distorch doctor --cluster" looks for the cause.`,
		Example: `# List the nodes.
distorch nodes

# Save them as a cluster file for "distorch plan --cluster".
distorch nodes -o cluster > my-cluster.yaml`,
	}
	cmdutil.Group(cmd)
	cmdutil.AddClientFlags(cmd)
	var format output.Format
	watch := cmdutil.AddWatchFlags(cmd)
	all := cmd.Flags().Bool("all", false, "include missing and measuring nodes in JSON and YAML, as the table does")
	cmdutil.AddOutputFlagWith(cmd, &format, clusterFile, "output format; cluster writes a file for 'plan --cluster'")
	unknown := cmd.RunE
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) > 0 {
			return unknown(cmd, args)
		}
		if format == clusterFile {
			return writeCluster(env, cmd, watch)
		}
		return cmdutil.Show(env, cmd, watch, format, func(cmd *cobra.Command, o *cmdutil.Client) (cmdutil.Result, error) {
			return listNodes(cmd, o, *all, watch.Enabled)
		})
	}
	cmd.AddCommand(newNodesRemove(env))
	return cmd
}

// clusterFile is the output format of `nodes` that `plan --cluster` reads.
const clusterFile output.Format = "cluster"

// writeCluster prints the live nodes as a cluster file.
func writeCluster(env *cmdutil.Env, cmd *cobra.Command, watch *cmdutil.WatchFlags) error {
	if watch.Enabled {
		return cmdutil.UsageError(errors.New("-o cluster writes one file; leave --watch out"))
	}
	o, err := env.Connect(cmd)
	if err != nil {
		return err
	}
	defer o.Disconnect()
	all, err := cmdutil.Call(cmd.Context(), o, "list nodes", o.Control.ListNodes, &pb.ListNodesRequest{})
	if err != nil {
		return err
	}
	if len(all.Nodes) == 0 {
		err := errors.New("cannot write a cluster file, because no node is ready; `distorch nodes` shows which are missing")
		if slices.ContainsFunc(all.Absent, (*pb.AbsentNode).GetMeasuring) {
			err = errors.New("no node is ready yet: the first one is still measuring its machine; try again in a few seconds")
		}
		return cmdutil.NotFoundError(err)
	}
	text, err := cluster.Marshal(coordinator.Inventory(all.Nodes))
	if err != nil {
		return err
	}
	_, err = env.Stdout.Write(text)
	return err
}

// listNodes returns the nodes. With withAbsent, JSON includes absent nodes. With liveness, the failure
// detectors' state is included.
func listNodes(cmd *cobra.Command, o *cmdutil.Client, withAbsent, liveness bool) (cmdutil.Result, error) {
	all, err := cmdutil.Call(cmd.Context(), o, "list nodes", o.Control.ListNodes, &pb.ListNodesRequest{Signs: liveness})
	if err != nil {
		return cmdutil.Result{}, err
	}
	views, rows := []nodeView{}, [][]string{}
	header := []string{"NAME", "ADDRESS", "STATE", "DEVICES", "MEMORY", "THREADS", "RATES", "LINK", "MODELS"}
	optional := []string{"LINK", "RATES", "THREADS", "ADDRESS"}
	add := func(row []string, _ *livenessView) { rows = append(rows, row) }
	if liveness {
		const after = 3 // STATE
		header, optional = slices.Insert(header, after, "LEASE", "HEARTBEAT", "GOSSIP"), append(optional, "MODELS", "MEMORY")
		add = func(row []string, s *livenessView) { rows = append(rows, slices.Insert(row, after, s.cells()...)) }
	}
	names := cmdutil.NodeNames(all.Nodes)
	for _, n := range all.Nodes {
		v := newNodeView(n, names)
		views = append(views, v)
		add(v.row(), v.Signs)
	}
	for _, n := range all.Absent {
		add(absentRow(n, time.Now()), nil)
		if withAbsent {
			views = append(views, newAbsentView(n))
		}
	}
	slices.SortStableFunc(rows, func(a, b []string) int { return cmp.Compare(a[0], b[0]) })
	return cmdutil.Result{Value: views, Table: func(w io.Writer) error {
		if len(rows) == 0 {
			_, err := fmt.Fprintln(w, "no node yet: run `distorch token create` here, then `distorch agent` with that token on another machine")
			return err
		}
		header, rows := output.Narrow(w, header, rows, optional...)
		if err := output.WriteTable(w, header, rows); err != nil {
			return err
		}
		return errors.Join(writeUnusedGPUs(w, views), writeProblems(w, views))
	}}, nil
}

func newNodesRemove(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "remove NAME",
		Short: "Remove a node from the cluster",
		Long: `Deletes a node's name and records. All other machines refuse its connections from then
on. To come back, it must join again with a new token.`,
		Example: `# Remove a PC that is gone.
distorch nodes remove attic

# Print the result for a script.
distorch nodes remove attic -o json`,
		Args: cmdutil.Args(1, "NAME"),
	}
	cmdutil.AddClientFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = env.WithClient(func(cmd *cobra.Command, o *cmdutil.Client, args []string) error {
		if _, err := cmdutil.Call(cmd.Context(), o, "", o.Control.RemoveNode, &pb.RemoveNodeRequest{Name: args[0]}); err != nil {
			return err
		}
		return env.PrintLine(*format, cmdutil.Removed{Removed: args[0]}, "node "+args[0]+" removed")
	})
	return cmd
}

// largestRates returns the rates at the largest measured size, one for each dtype.
func largestRates(all []*pb.Rates) []*pb.Rates {
	var out []*pb.Rates
	for _, r := range all {
		i := slices.IndexFunc(out, func(o *pb.Rates) bool { return o.Dtype == r.Dtype })
		switch {
		case i < 0:
			out = append(out, r)
		case r.Elements > out[i].Elements:
			out[i] = r
		}
	}
	return out
}

// States of a node.
const (
	nodeReady     = "ready"
	nodeMeasuring = "measuring" // its agent is starting
	nodeMissing   = "missing"
	nodeCordoned  = "cordoned" // ready, but it gets no new stages
	nodeDraining  = "draining" // cordoned, and its stages are being moved away
)

func absentState(n *pb.AbsentNode) string {
	if n.GetMeasuring() {
		return nodeMeasuring
	}
	return nodeMissing
}

// newAbsentView converts an absent node, which has no devices or models.
func newAbsentView(n *pb.AbsentNode) nodeView {
	v := nodeView{Name: n.GetName(), ID: n.GetId(), NodeName: n.GetName(), NodeID: n.GetId(), Address: n.GetAddress(), State: absentState(n), Devices: []deviceView{}, Models: []string{}}
	if n.GetSinceUnix() != 0 {
		v.Since = time.Unix(n.GetSinceUnix(), 0).UTC().Format(time.RFC3339)
	}
	return v
}

// absentRow returns the table row of an absent node.
func absentRow(n *pb.AbsentNode, now time.Time) []string {
	return []string{n.GetName(), n.GetAddress(), absentState(n) + cmdutil.Since(n.GetSinceUnix(), now), "", "", "", "", "", ""}
}

// gpuView is a GPU that a node has detected, whether it is used or not.
type gpuView struct {
	Vendor       string   `json:"vendor"`
	Model        string   `json:"model"`
	UUID         string   `json:"uuid,omitempty"`
	PCI          string   `json:"pci_address,omitempty"`
	Architecture string   `json:"architecture,omitempty"`
	Memory       uint64   `json:"memory_total_bytes"`
	Generation   uint32   `json:"pcie_generation,omitempty"`
	Lanes        uint32   `json:"pcie_lanes,omitempty"`
	Sources      []string `json:"sources"`
	UsedAs       string   `json:"used_as,omitempty"`
	Reason       string   `json:"reason,omitempty"` // why it is not used
	Blocked      bool     `json:"blocked,omitempty"`
}

func newGPUView(s *pb.SeenDevice) gpuView {
	return gpuView{
		s.GetVendor(), s.GetModel(), s.GetUuid(), s.GetPciAddress(), s.GetArchitecture(), s.GetMemoryTotalBytes(), s.GetPcieGeneration(), s.GetPcieLanes(),
		append([]string{}, s.GetSources()...), s.GetUsedAs(), s.GetReason(), s.GetBlocked(),
	}
}

// writeUnusedGPUs lists the detected GPUs that are unused on purpose. The others are problems.
func writeUnusedGPUs(w io.Writer, nodes []nodeView) error {
	for _, n := range nodes {
		for _, s := range n.Seen {
			if s.UsedAs != "" || s.Blocked {
				continue
			}
			memory := ""
			if s.Memory > 0 {
				memory = ", " + bytesize.Memory(s.Memory)
			}
			text := fmt.Sprintf("%s: %s %s%s: seen, not used: %s", n.Name, s.Model, s.PCI, memory, s.Reason)
			if _, err := fmt.Fprintln(w, output.Clean(text)); err != nil {
				return err
			}
		}
	}
	return nil
}
