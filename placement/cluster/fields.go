// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"math"
	"strings"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/catalogue"
)

// kind is the type of a field's value.
type kind uint8

const (
	text    kind = iota
	size         // bytes
	rate         // bytes/s
	compute      // FLOP/s, not 0
	seconds
	number // without a unit
	flag
	word     // one of field.words
	names    // a list of nodes, ranges included
	pair     // two nodes
	object   // a mapping that field.of describes
	objects  // a list of such mappings
	curves   // by dtype: an object or a list of them
	positive // a rate that may not be 0
)

// field describes a key of a file, for the reader, the schema and the reference page.
type field struct {
	key       string
	kind      kind
	about     string
	fallback  string // description of the default; empty if it needs none
	required  bool
	words     []string // the allowed words, or the names that stand for a rate
	of        *table
	low       float64 // range of a number
	high      float64
	whole     bool
	maxLength int // maximum length of a list
}

// word returns the element of f.words that equals text, ignoring case, or "".
func (f *field) word(text string) string {
	for _, w := range f.words {
		if strings.EqualFold(w, text) {
			return w
		}
	}
	return ""
}

// yesNo returns the spellings of a flag, all of which YAML 1.1 allowed.
func yesNo() *field {
	return &field{words: []string{"true", "yes", "on", "false", "no", "off"}}
}

// table describes a kind of mapping.
type table struct {
	name   string // name of its definition in the schema
	about  string
	fields []field
	either [][]string  // sets of keys, of which at least one must be complete
	not    [][2]string // keys that exclude each other
}

func (t *table) keys() []string {
	out := make([]string, len(t.fields))
	for i, f := range t.fields {
		out[i] = f.key
	}
	return out
}

func (t *table) field(key string) *field {
	for i := range t.fields {
		if t.fields[i].key == key {
			return &t.fields[i]
		}
	}
	return nil
}

// named is a network or disk that files may give by name, with its payload rate in bytes/s and its latency. Wi-Fi
// rates are for a client with two antennas at 80 MHz, or 160 MHz from wifi6e on. Close to the access point, a
// little over half of the link rate is payload.
type named struct {
	name           string
	bytesPerSecond float64
	latency        float64
	about          string
}

func networks() []named {
	return []named{
		{"wifi5", 60e6, 3e-3, "802.11ac, 867 Mbit/s on air"},
		{"wifi6", 85e6, 2e-3, "802.11ax, 1201 Mbit/s on air"},
		{"wifi6e", 165e6, 2e-3, "802.11ax at 160 MHz, 2402 Mbit/s on air"},
		{"unlimited", math.Inf(1), 0, "costs nothing but its latency"},
	}
}

func disks() []named {
	return []named{
		{"hdd", 150e6, 0, "a spinning disk"},
		{"sata", 500e6, 0, "an SSD on SATA"},
		{"nvme", 3e9, 0, "an SSD on PCIe 3.0 or later"},
	}
}

func words(of []named) []string {
	out := make([]string, len(of))
	for i, n := range of {
		out[i] = n.name
	}
	return out
}

// DTypes returns the compute dtypes for which a device may have rates.
func DTypes() []string { return []string{"bf16", "f16", "f32", "f8_e4m3", "f8_e5m2", "i8"} }

func sources() []string {
	return []string{string(placement.SourceMeasured), string(placement.SourcePublished), string(placement.SourceGiven)}
}

func fileTable() *table {
	return &table{name: "cluster file", about: "The top-level keys.", fields: []field{
		{key: "nodes", kind: objects, of: nodeTable(), maxLength: maxNodes, required: true, about: "the machines"},
		{key: "version", kind: number, low: 1, high: 1, whole: true, about: "version of the file format", fallback: "1"},
		{key: "comfyui", kind: text, fallback: "none; the verdict assumes the first node", about: "name of the node on which ComfyUI and the coordinator run; inputs and results of that node do not cross the network"},
		{key: "links", kind: objects, of: linkTable(), maxLength: maxLinks, about: "measured links, which replace the estimates from the nodes' network cards"},
		{key: "groups", kind: objects, of: groupTable(), maxLength: maxGroups, about: "racks and islands"},
	}}
}

func nodeTable() *table {
	return &table{name: "node", about: "One machine, or several identical ones.", fields: []field{
		{key: "name", kind: text, required: true, about: "the name in plans and pins; `lab-{01..16}` stands for sixteen identical machines"},
		{key: "id", kind: text, fallback: "the name", about: "the node's id in a running cluster"},
		{key: "nic", kind: positive, words: words(networks()), fallback: "1gbps", about: "rate of the network card, such as `10gbps` or `1.2GB/s`, or a kind of Wi-Fi"},
		{key: "latency", kind: seconds, fallback: "100us, or that of the kind of Wi-Fi", about: "one-way latency to any other node"},
		{key: "link_source", kind: word, words: sources(), fallback: "published for bits and names, given for bytes", about: "where `nic` and `latency` come from"},
		{key: "ram", kind: size, fallback: "0: no offloading to RAM", about: "host memory"},
		{key: "ram_reserve", kind: size, fallback: "4GB, at most a quarter of `ram`", about: "RAM to keep free"},
		{key: "pinnable", kind: size, fallback: "all of `ram`", about: "RAM that may be pinned; an agent on Windows pins 40 % of it"},
		{key: "lend", kind: size, fallback: "0", about: "RAM that this node donates for the weights of other nodes"},
		{key: "disk", kind: rate, words: words(disks()), fallback: "0: no offloading to disk", about: "read rate of the disk with the checkpoints, or a kind of disk"},
		{key: "load", kind: rate, fallback: "`disk`", about: "rate at which a stage loads; 0 when unknown"},
		{key: "host_bus", kind: rate, fallback: "0: no limit", about: "combined copy rate from RAM to all devices"},
		{key: "peer_latency", kind: seconds, fallback: "20us", about: "latency of a transfer between this node's devices"},
		{key: "member", kind: flag, fallback: "true", about: "whether its devices may take part in sequence parallelism"},
		{key: "has_model", kind: flag, fallback: "true", about: "whether the node has the checkpoint"},
		{key: "rejected", kind: object, of: rejectedTable(), about: "why the node must not be used"},
		{key: "devices", kind: objects, of: deviceTable(), maxLength: maxOnNode, required: true, about: "GPUs and CPUs, at least one unless the node is rejected"},
	}}
}

func rejectedTable() *table {
	return &table{name: "rejected", about: "Why a node must not be used.", fields: []field{
		{key: "kind", kind: text, required: true, about: "`draining`, `offline`, `protocol`, …"},
		{key: "detail", kind: text, about: "an explanation for the reader"},
	}}
}

func deviceTable() *table {
	return &table{name: "device", about: "A GPU or CPU. Give its name in the catalogue, its specifications, or both. Specifications override the catalogue.", fields: []field{
		{key: "device", kind: text, about: "name in the [catalogue](devices.md): `rtx4090`"},
		{key: "count", kind: number, low: 1, high: maxOnNode, whole: true, fallback: "1", about: "number of identical devices"},
		{key: "id", kind: text, fallback: "`cuda:0`, `cuda:1`, … and `cpu`, in the order of the file", about: "the name in allocation strings"},
		{key: "kind", kind: word, words: []string{string(placement.KindGPU), string(placement.KindCPU)}, fallback: "the catalogue's, else gpu", about: "kind of device"},
		{key: "model", kind: text, fallback: "the catalogue's", about: "the maker's name for it; tensor parallelism groups only devices of one model"},
		{key: "memory", kind: size, fallback: "the catalogue's; `ram` for a CPU", about: "total memory"},
		{key: "free", kind: size, fallback: "`memory`", about: "free memory, if other programs use some"},
		{key: "reserve", kind: size, fallback: "1GB on a GPU, at most an eighth of its memory; `ram_reserve` on a CPU", about: "memory to keep free"},
		{key: "rates", kind: curves, of: pointTable(), fallback: "the catalogue's", about: "compute rates by dtype: one point, or a list of points over tokens"},
		{key: "memory_bandwidth", kind: positive, fallback: "the catalogue's", about: "rate of norms and activations, counted as one read and one write each"},
		{key: "expansion", kind: rate, fallback: "the catalogue's, or derived from `memory_bandwidth`", about: "dequantisation rate of all formats, in output bytes"},
		{key: "expansion_by_format", kind: object, of: formatTable(), fallback: "as with `expansion`", about: "dequantisation rates that override `expansion`"},
		{key: "attention", kind: word, words: attentions(), fallback: "the GPU's fastest", about: "PyTorch's attention back end, for the catalogue's rates"},
		{key: "kernels", kind: object, of: kernelTable(), fallback: "the catalogue's", about: "rates of the fused kernels that it has; `{}` for none"},
		{key: "compute_int8", kind: compute, fallback: "the catalogue's; else `linear`", about: "rate of int8 layers with `--compute int8`"},
		{key: "overlap", kind: flag, fallback: "false", about: "whether it can dequantise weights while it computes"},
		{key: "in_ram", kind: flag, fallback: "false", about: "whether it shares the host's memory, as on a Mac; it then does not offload to RAM"},
		{key: "host_to_device", kind: rate, fallback: "the catalogue's; else that of PCIe 4.0 x16; 0 for a CPU", about: "copy rate from RAM to this device; 0 disables offloading"},
		{key: "pageable_to_device", kind: rate, fallback: "0: half of `host_to_device`", about: "copy rate from RAM beyond `pinnable`"},
		{key: "peer", kind: rate, fallback: "as with `host_to_device`", about: "copy rate to and from the node's other devices; 0 means that it works alone"},
		{key: "class", kind: text, about: "numerics class, without the dtype"},
		{key: "source", kind: word, words: sources(), fallback: "published for catalogue rates, else given", about: "where the rates come from"},
		{key: "spread", kind: number, low: 0, high: 0.9, fallback: "0.25 for catalogue rates, else that of `source`", about: "relative uncertainty of the rates"},
	}, either: [][]string{{"device"}, {"rates", "memory_bandwidth"}}, not: [][2]string{{"id", "count"}, {"rates", "attention"}}}
}

func attentions() (words []string) {
	for _, a := range catalogue.Attentions() {
		words = append(words, string(a))
	}
	return words
}

func kernelTable() *table {
	return &table{name: "kernels", about: "Rates of [fused kernels](../design/engines.md#fused-kernels) in bf16 and f16.", fields: []field{
		{key: string(kernels.Int8), kind: compute, about: "int8 layers"},
		{key: string(kernels.FP8), kind: compute, about: "fp8 layers"},
		{key: string(kernels.MXFP8), kind: compute, about: "mxfp8 layers"},
		{key: string(kernels.NVFP4), kind: compute, about: "nvfp4 layers"},
		{key: string(kernels.Attention), kind: compute, about: "8-bit attention"},
		{key: string(kernels.Norm), kind: positive, about: "fused norms, counted like `memory_bandwidth`"},
		{key: string(kernels.Dequantise), kind: positive, about: "fused dequantisation, in output bytes"},
	}}
}

func formatTable() *table {
	return &table{name: "formats", about: "Rates of unfused dequantisation, in output bytes.", fields: []field{
		{key: string(kernels.FormatFP8), kind: positive, about: "fp8 and mxfp8"},
		{key: string(kernels.FormatInt8), kind: positive, about: "int8 and Q8_0"},
		{key: string(kernels.FormatPacked), kind: positive, about: "GGUF's Q2 to Q6"},
		{key: string(kernels.FormatLookup), kind: positive, about: "nvfp4, MXFP4 and IQ4"},
		{key: string(kernels.FormatRotated), kind: positive, about: "ConvRot"},
	}}
}

func pointTable() *table {
	return &table{name: "point", about: "Compute rates at one number of tokens.", fields: []field{
		{key: "tokens", kind: number, low: 0, high: 1e12, fallback: "0: any number", about: "number of tokens at which the rates apply"},
		{key: "linear", kind: compute, required: true, about: "matrix products with weights"},
		{key: "attention", kind: compute, fallback: "half of `linear`", about: "attention"},
	}}
}

func linkTable() *table {
	return &table{name: "link", about: "A measured link.", fields: []field{
		{key: "from", kind: text, about: "node that sends"},
		{key: "to", kind: text, about: "node that receives"},
		{key: "between", kind: pair, about: "two nodes, instead of `from` and `to`: the same in both directions"},
		{key: "rate", kind: positive, required: true, about: "rate of the link, written like `nic`"},
		{key: "latency", kind: seconds, fallback: "the larger of both nodes'", about: "one-way latency"},
		{key: "round_trip", kind: seconds, about: "round-trip time, as an alternative to `latency`"},
	}, either: [][]string{{"from", "to"}, {"between"}}, not: [][2]string{{"from", "between"}, {"to", "between"}, {"latency", "round_trip"}}}
}

func groupTable() *table {
	kinds := []string{string(placement.GroupRack), string(placement.GroupIsland)}
	return &table{name: "group", about: "A rack is a set of nodes that share an uplink. An island is a set of nodes whose fabric is fast enough for tensor parallelism; running agents declare it with the label island. A node is in at most one group of each kind.", fields: []field{
		{key: "name", kind: text, required: true, about: "the name in plans"},
		{key: "kind", kind: word, words: kinds, required: true, about: "kind of group"},
		{key: "nodes", kind: names, maxLength: maxNodes, required: true, about: "names, ids or ranges like `lab-{01..16}`"},
		{key: "rate", kind: positive, required: true, about: "rate of one transfer that leaves the rack, or of one device on the island's fabric"},
		{key: "latency", kind: seconds, fallback: "0 for a rack, 5us for an island", about: "extra latency of leaving the rack, or the latency of the island's fabric"},
	}}
}
