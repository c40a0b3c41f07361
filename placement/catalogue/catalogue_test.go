// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package catalogue_test

import (
	"errors"
	"flag"
	"math"
	"os"
	"strings"
	"testing"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/catalogue"
)

var update = flag.Bool("update", false, "rewrite docs/reference/devices.md")

// TestEntries: every device can be placed on, and its names are its own.
func TestEntries(t *testing.T) {
	seen := map[string]string{}
	for _, e := range catalogue.Entries() {
		for _, n := range append([]string{e.Name}, e.Aliases...) {
			if seen[n] != "" {
				t.Errorf("%s is a name of %s and of %s", n, seen[n], e.Name)
			}
			seen[n] = e.Name
			if found, err := catalogue.Lookup(strings.ToUpper(n)); err != nil || found.Name != e.Name {
				t.Errorf("%s finds %q, %v", n, found.Name, err)
			}
		}
		if e.Source == "" || e.Title == "" {
			t.Errorf("%s: no source or title", e.Name)
		}
		d := e.Device("x")
		n := placement.Node{ID: "n", Devices: []placement.Device{d}, Link: placement.Link{BytesPerSecond: 1e8}}
		if err := n.Validate(); err != nil {
			t.Errorf("%s: %v", e.Name, err)
		}
		if d.Source != placement.SourcePublished || d.Spread != catalogue.Spread || d.DequantiseRate <= 0 || len(d.Rates) != 3 {
			t.Errorf("%s: %+v", e.Name, d)
		}
		gpu := e.Kind == placement.KindGPU
		if gpu != (d.HostToDevice > 0) || gpu != (d.Peer > 0) || gpu != (d.Allocatable > 0) {
			t.Errorf("%s is a %s with %g B/s from the host, %g between devices and %v", e.Name, e.Kind, d.HostToDevice, d.Peer, d.Allocatable)
		}
	}
}

func TestUnknown(t *testing.T) {
	for name, near := range map[string]string{
		"rxt4090": "rtx4090", "rtx409": "rtx4090", "H100-SMX": "h100-sxm", "rtx4070-supr": "rtx4070-super", "ryzen-7950": "ryzen-7950x", "quantum": "",
		// Other GPUs are no spellings.
		"rtx4091": "", "rtx6060": "", "rtx4090d": "", "rtx5080-super": "", "rtx4050": "", "gtx1080": "", "gtx1660": "", "rx7900m": "", "rx6700": "",
		"rx7800xtx": "", "rtx3080-20gb": "", "a10": "", "l40": "", "p100": "", "b200": "", "arc-a750": "",
	} {
		_, err := catalogue.Lookup(name)
		var unknown *catalogue.UnknownDeviceError
		if !errors.As(err, &unknown) || unknown.Nearest != near {
			t.Errorf("%s: %v, want %q", name, err, near)
		}
	}
	for name, want := range map[string]string{
		"RTX 4090": "rtx4090", "rtx_4090": "rtx4090", "Arc A770": "arc-a770", "3090": "rtx3090", "GeForce RTX 3090": "rtx3090", "7900 XTX": "rx7900xtx",
		"rtx5060": "rtx5060", "RTX 5060 Ti 16GB": "rtx5060ti", "rtx5060ti-8gb": "rtx5060ti-8gb", "4070 Ti Super": "rtx4070ti-super", "RX 9070 XT": "rx9070xt",
		"NVIDIA GeForce RTX 4060 Laptop GPU": "rtx4060-laptop", "RTX 3070 Ti Mobile": "rtx3070ti-laptop", "rtx2080ti": "rtx2080ti", "rtx3060ti": "rtx3060ti",
		"rtx4070s": "rtx4070-super", "4070 Ti S": "rtx4070ti-super", "L40S": "l40s",
	} {
		if e, err := catalogue.Lookup(name); err != nil || e.Name != want {
			t.Errorf("%s finds %q, %v", name, e.Name, err)
		}
	}
	own := map[string]string{}
	for _, e := range catalogue.Entries() {
		if found, err := catalogue.Lookup(e.Title); err != nil || found.Name != e.Name {
			t.Errorf("%s finds %q, %v", e.Title, found.Name, err)
		}
		for _, name := range append([]string{e.Name, e.Title}, e.Aliases...) {
			short := catalogue.Short(name)
			if was, taken := own[short]; taken && was != e.Name {
				t.Errorf("%s may be %s and %s", short, was, e.Name)
			}
			own[short] = e.Name
		}
	}
}

// TestDerivedPeaks compares rates that are derived from cores and clock with rates that the makers state.
func TestDerivedPeaks(t *testing.T) {
	for name, f16 := range map[string]float64{"rtx2080ti": 53.8, "rtx3070": 40.6, "rtx4070ti": 80.2, "rtx5070": 61.7, "rx7900xt": 103, "rx9070xt": 195} {
		e, err := catalogue.Lookup(name)
		if err != nil {
			t.Fatal(err)
		}
		if got := e.Peaks[1].FLOPs / 1e12; math.Abs(got/f16-1) > 0.005 {
			t.Errorf("%s: %.1f TFLOP/s in %s, want %.1f", name, got, e.Peaks[1].DType, f16)
		}
	}
}

// TestKernelRates compares the rates of products with the peaks in NVIDIA's whitepapers, in TFLOP/s with sums in 32
// bits. A peak of 0 means that the GPU has no such kernel.
func TestKernelRates(t *testing.T) {
	for name, peaks := range map[string]map[string]float64{
		"rtx2080ti": {"int8": 215.2, "fp8": 0},
		"rtx3090":   {"int8": 284, "fp8": 0},
		"rtx4090":   {"int8": 660.6, "fp8": 330.3, "nvfp4": 0},
		"rtx5090":   {"int8": 838, "fp8": 419, "nvfp4": 1676},
		"h100-sxm":  {"int8": 1978.9, "fp8": 1978.9, "mxfp8": 0},
	} {
		e, err := catalogue.Lookup(name)
		if err != nil {
			t.Fatal(err)
		}
		for role, peak := range peaks {
			if got := e.Device("x").KernelRates[role] / 1e12; got > peak || got < 0.5*peak {
				t.Errorf("%s: %s at %.0f TFLOP/s, want 50 to 100 %% of %.0f", name, role, got, peak)
			}
		}
	}
}

func TestAttentionBackEnds(t *testing.T) {
	e, err := catalogue.Lookup("rtx3090")
	if err != nil {
		t.Fatal(err)
	}
	rate := func(a catalogue.Attention) float64 { return e.DeviceWith("x", a).Rates[0].Attention }
	slowestFirst := []float64{rate(catalogue.AttentionMath), rate(catalogue.AttentionEfficient), rate(catalogue.AttentionFlash), e.Device("x").KernelRates["attention"]}
	for i := 1; i < len(slowestFirst); i++ {
		if slowestFirst[i] < 1.5*slowestFirst[i-1] {
			t.Errorf("math, efficient, flash and 8-bit attention have the rates %g", slowestFirst)
		}
	}
}

const begin, end = "<!-- generated: go test ./placement/catalogue -update -->\n", "<!-- end of generated -->\n"

// TestDocument: docs/reference/devices.md has the tables of this catalogue.
func TestDocument(t *testing.T) {
	const name = "../../docs/reference/devices.md"
	text, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	before, rest, found := strings.Cut(string(text), begin)
	_, after, closed := strings.Cut(rest, end)
	if !found || !closed {
		t.Fatalf("%s lacks the lines %q and %q", name, begin, end)
	}
	want := before + begin + catalogue.Markdown() + end + after
	if *update {
		if err := os.WriteFile(name, []byte(want), 0o644); err != nil {
			t.Fatal(err)
		}
		return
	}
	if want != string(text) {
		t.Errorf("%s is stale; go test ./placement/catalogue -update rewrites it", name)
	}
}
