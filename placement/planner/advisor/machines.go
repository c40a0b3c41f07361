// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package advisor

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"reflect"
	"slices"
	"strings"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/catalogue"
	"github.com/distorch/distorch/placement/cluster"
)

const (
	gib             = 1 << 30
	clusterFileName = "cluster.yaml"
	shortFileHeader = "version: 1\nnodes:\n"
	defaultNetwork  = "1gbps"
	defaultRAM      = 32 * gib

	maxMachines = 128
	maxGPUs     = 64  // of one machine
	maxDevices  = 512 // of all machines
	maxMemory   = 16384 * gib
)

// hardware is a cluster file and its parsed form.
type hardware struct {
	file string
	cluster.Cluster
}

func parseHardware(file string) (*hardware, error) {
	c, err := cluster.Parse(clusterFileName, []byte(file))
	if err != nil {
		return nil, err
	}
	devices := 0
	for _, n := range c.Nodes {
		devices += len(n.Devices)
	}
	if len(c.Nodes) > maxMachines || devices > maxDevices {
		return nil, fmt.Errorf("%d machines with %d devices exceed the page's limit of %d and %d; use distorch plan", len(c.Nodes), devices, maxMachines, maxDevices)
	}
	return &hardware{file, c}, nil
}

func marshalHardware(c cluster.Cluster) (*hardware, error) {
	file, err := cluster.Marshal(c)
	if err != nil {
		return nil, err
	}
	return parseHardware(string(file))
}

// withComfyUI returns the hardware with ComfyUI on the named machine. An empty name changes nothing.
func (h *hardware) withComfyUI(name string) (*hardware, error) {
	n := h.node(name)
	switch {
	case name == "" || n != nil && n.HasClient:
		return h, nil
	case n == nil:
		return nil, fmt.Errorf("comfyui names the machine %.80q, which the question does not have; choose one of its machines", name)
	}
	if rest, ok := strings.CutPrefix(h.file, shortFileHeader); ok && !strings.Contains(rest, "comfyui") { // keeps a short file short
		return parseHardware(strings.Replace(shortFileHeader, "nodes:", fmt.Sprintf("comfyui: %q\nnodes:", name), 1) + rest)
	}
	c := h.Cluster
	c.Nodes = slices.Clone(c.Nodes)
	for i := range c.Nodes {
		c.Nodes[i].HasClient = c.Nodes[i].ID == n.ID
	}
	return marshalHardware(c)
}

// node returns the node of a name, or nil. h may be nil.
func (h *hardware) node(name string) *placement.Node {
	for i := 0; h != nil && i < len(h.Nodes); i++ {
		if h.Nodes[i].Label() == name {
			return &h.Nodes[i]
		}
	}
	return nil
}

// Machines returns the nodes of a cluster as existing machines, ordered by name.
func Machines(c cluster.Cluster) (out []Machine) {
	for _, n := range c.Nodes {
		m := Machine{Name: n.Label(), Existing: true, GPUs: []GPU{}, RAM: int64(n.RAM)}
		for _, d := range n.Devices {
			m.GPUs = append(m.GPUs, GPU{Existing: d.ID, Name: deviceLabel(d), Memory: int64(d.Allocatable)})
		}
		out = append(out, m)
	}
	slices.SortFunc(out, func(a, b Machine) int { return cmp.Compare(a.Name, b.Name) })
	return out
}

func deviceLabel(d placement.Device) string { return cmp.Or(shortTitle(d.Model), d.ID) }

// shortTitle turns "NVIDIA GeForce RTX 3090" into "RTX 3090".
func shortTitle(title string) string {
	return strings.NewReplacer("NVIDIA GeForce ", "", "NVIDIA ", "", "AMD Radeon ", "", "Laptop GPU", "Laptop").Replace(title)
}

// buildHardware returns the machines of a question. base is the cluster that the question starts from, or nil.
func buildHardware(q Question, base *hardware) (*hardware, error) {
	if base != nil && q.Network == "" && reflect.DeepEqual(q.Machines, Machines(base.Cluster)) {
		return base, nil
	}
	if err := checkMachines(q.Machines); err != nil {
		return nil, err
	}
	var c cluster.Cluster
	isFromCatalogue := base == nil
	for _, m := range q.Machines {
		n, err := buildNode(m, q.Network, base)
		if err != nil {
			return nil, fmt.Errorf("machine %s: %w", m.Name, err)
		}
		c.Nodes = append(c.Nodes, n)
		isFromCatalogue = isFromCatalogue && !slices.ContainsFunc(m.GPUs, func(g GPU) bool { return g.Device == "" })
	}
	if isFromCatalogue {
		return parseHardware(shortFile(q.Machines, q.Network))
	}
	if c.First = c.Nodes[0].ID; base != nil {
		if slices.ContainsFunc(c.Nodes, func(n placement.Node) bool { return n.ID == cmp.Or(base.First, base.Nodes[0].ID) }) {
			c.First = cmp.Or(base.First, base.Nodes[0].ID)
		}
		keepConnections(&c, base.Cluster, q.Network == "")
	}
	return marshalHardware(c)
}

func checkMachines(machines []Machine) error {
	if len(machines) == 0 || len(machines) > maxMachines {
		return fmt.Errorf("the question has %d machines; give 1 to %d", len(machines), maxMachines)
	}
	for i, m := range machines {
		switch {
		case strings.TrimSpace(m.Name) == "" || strings.ContainsAny(m.Name, "{}"):
			return fmt.Errorf("machine %d: give it a name, without { and }", i+1)
		case slices.ContainsFunc(machines[:i], func(other Machine) bool { return other.Name == m.Name }):
			return fmt.Errorf("two machines are named %s; rename one", m.Name)
		case len(m.GPUs) > maxGPUs || len(m.GPUs) == 0 && !m.Existing:
			return fmt.Errorf("machine %s has %d GPUs; give 1 to %d", m.Name, len(m.GPUs), maxGPUs)
		case m.RAM < 0 || m.RAM > maxMemory || m.RAM > 0 && m.RAM < gib && !m.Existing:
			return fmt.Errorf("machine %s: its RAM must be 1 to %d GiB", m.Name, maxMemory/gib)
		}
	}
	return nil
}

// shortFile writes machines with GPUs of the catalogue in the form that a user would write.
func shortFile(machines []Machine, network string) string {
	var b strings.Builder
	b.WriteString(shortFileHeader)
	for _, m := range machines {
		size := cmp.Or(m.RAM, defaultRAM)
		ram := fmt.Sprintf("%dGiB", size/gib)
		if size%gib != 0 {
			ram = fmt.Sprintf("%dMiB", size>>20)
		}
		fmt.Fprintf(&b, "  - name: %q\n    nic: %s\n    ram: %s\n    disk: nvme\n    devices:\n", m.Name, cmp.Or(network, defaultNetwork), ram)
		for _, g := range m.GPUs {
			e, _ := catalogue.Lookup(g.Device) // buildDevice has found it
			fmt.Fprintf(&b, "      - device: %s\n", e.Name)
		}
	}
	return b.String()
}

// buildNode returns a machine as a node.
func buildNode(m Machine, network string, base *hardware) (placement.Node, error) {
	// A one-node file supplies the defaults of cluster files. Its device is replaced below.
	defaults, err := parseHardware(shortFile([]Machine{{Name: "new", RAM: m.RAM, GPUs: []GPU{{Device: midrangeGPU}}}}, network))
	if err != nil {
		return placement.Node{}, err
	}
	n := defaults.Nodes[0]
	n.ID, n.Name, n.Devices = placement.NodeID(m.Name), m.Name, nil
	switch existing := base.node(m.Name); {
	case m.Existing && existing == nil:
		return n, errors.New("the cluster has no such machine; remove it from the question")
	case m.Existing:
		n = *existing
		n.RAM = cmp.Or(placement.Bytes(m.RAM), n.RAM)
		if n.RAM != existing.RAM {
			n.PageableRAM, n.Lend = min(n.PageableRAM, n.RAM), min(n.Lend, n.RAM)
		}
		if network != "" {
			n.Link = defaults.Nodes[0].Link
		}
	case network == "" && base != nil:
		n.Link = fastestLink(base.Nodes, n.Link)
	}
	own := n.Devices
	n.Devices = nil
	for _, g := range m.GPUs {
		d, err := buildDevice(g, own)
		if err != nil {
			return n, err
		}
		for i := 0; d.ID == ""; i++ {
			id := fmt.Sprintf("cuda:%d", i)
			isKept := slices.ContainsFunc(m.GPUs, func(g GPU) bool { return g.Existing == id })
			if !isKept && !slices.ContainsFunc(n.Devices, func(d placement.Device) bool { return d.ID == id }) {
				d.ID = id
			}
		}
		n.Devices = append(n.Devices, d)
	}
	return n, nil
}

// fastestLink returns the fastest link of the nodes that has a finite rate, or else the fallback.
func fastestLink(nodes []placement.Node, fallback placement.Link) placement.Link {
	var best placement.Link
	for _, n := range nodes {
		if n.Link.BytesPerSecond > best.BytesPerSecond && !math.IsInf(n.Link.BytesPerSecond, 1) {
			best = n.Link
			best.Source = placement.SourceGiven
		}
	}
	return cmp.Or(best, fallback)
}

// buildDevice returns a GPU as a device. Only one of the machine's own devices has an id.
func buildDevice(g GPU, own []placement.Device) (d placement.Device, err error) {
	var e catalogue.Entry
	switch {
	case g.Existing != "":
		i := slices.IndexFunc(own, func(d placement.Device) bool { return d.ID == g.Existing })
		if i < 0 {
			return d, fmt.Errorf("it has no device %.80q; remove that GPU from the question", g.Existing)
		}
		return own[i], nil
	case g.Device != "":
		if e, err = catalogue.Lookup(g.Device); err == nil && e.Kind != placement.KindGPU {
			err = fmt.Errorf("%s is a CPU; choose a GPU, or describe the machine in a cluster file", e.Name)
		}
	default:
		e, err = customEntry(g)
	}
	if err != nil {
		return d, err
	}
	d = e.Device("")
	d.Reserve = cluster.GPUReserve(d.Allocatable)
	return d, nil
}

// customEntry treats a GPU that the catalogue lacks as a desktop GPU in a PCIe 4.0 x16 slot, without fused kernels.
func customEntry(g GPU) (e catalogue.Entry, err error) {
	name := cmp.Or(strings.TrimSpace(g.Name), "Other GPU")
	switch {
	case g.Memory < gib || g.Memory > maxMemory:
		return e, fmt.Errorf("GPU %s: its memory must be 1 to %d GiB", name, maxMemory/gib)
	case g.TFLOPs < 0.1 || g.TFLOPs > 1e5:
		return e, fmt.Errorf("GPU %s: its speed must be 0.1 to 100000 TFLOP/s", name)
	case g.Bandwidth < 1e9 || g.Bandwidth > 1e14:
		return e, fmt.Errorf("GPU %s: its memory bandwidth must be 1 to 100000 GB/s", name)
	}
	flops := g.TFLOPs * 1e12
	return catalogue.Entry{
		Title: name, Kind: placement.KindGPU, Tier: catalogue.Desktop, Memory: placement.Bytes(g.Memory), MemoryBandwidth: g.Bandwidth,
		Peaks: []catalogue.Peak{{DType: "bf16", FLOPs: flops}, {DType: "f16", FLOPs: flops}, {DType: "f32", FLOPs: flops / 2}},
		PCIe:  catalogue.Slot{Generation: 4, Lanes: 16},
	}, nil
}

// keepConnections copies the groups of base between the nodes that c still has, and optionally the measured links.
func keepConnections(c *cluster.Cluster, base cluster.Cluster, withLinks bool) {
	isGone := func(id placement.NodeID) bool {
		return !slices.ContainsFunc(c.Nodes, func(n placement.Node) bool { return n.ID == id })
	}
	if withLinks {
		c.Links = slices.DeleteFunc(slices.Clone(base.Links), func(l placement.PeerLink) bool { return isGone(l.From) || isGone(l.To) })
	}
	for _, g := range base.Groups {
		if g.Nodes = slices.DeleteFunc(slices.Clone(g.Nodes), isGone); len(g.Nodes) > 0 {
			c.Groups = append(c.Groups, g)
		}
	}
}
