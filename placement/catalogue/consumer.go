// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package catalogue

import (
	"fmt"
	"strings"

	"github.com/distorch/distorch/placement"
)

// consumerGPU is the data sheet of a GeForce or Radeon GPU, from which its peak rates are derived.
type consumerGPU struct {
	model     string // as the maker writes it, such as "RTX 4070 Ti SUPER"
	cores     int    // CUDA cores or stream processors
	boostMHz  int
	memoryGiB int
	gbPerSec  float64 // memory bandwidth
	pcie      Slot
}

// architecture describes a generation of GPUs by its dense FLOP per core and clock cycle, with sums in float32.
type architecture struct {
	name, brand    string
	tier           Tier
	bf16, f16, f32 float64
	note           string
	gpus           []consumerGPU
}

// consumerGPUs returns the desktop and laptop GPUs whose rates are derived from cores and clock.
func consumerGPUs() (out []Entry) {
	const geForce, radeon, noBF16 = "NVIDIA GeForce", "AMD Radeon", "bf16 runs as f32"
	for _, a := range []architecture{
		{archTuring, geForce, Desktop, 8, 8, 2, bf16ViaF16, turing()},
		{archAmpere, geForce, Desktop, 4, 4, 2, "", ampere()},
		{archAda, geForce, Desktop, 4, 4, 2, "", ada()},
		{archBlackwell, geForce, Desktop, 4, 4, 2, "", blackwell()},
		{archRDNA2, radeon, OtherGPU, 2, 4, 2, noBF16, rdna2()},
		{archRDNA3, radeon, OtherGPU, 8, 8, 4, "", rdna3()},
		{archRDNA4, radeon, OtherGPU, 16, 16, 4, "", rdna4()},
	} {
		for _, g := range a.gpus {
			out = append(out, a.entry(g))
		}
	}
	return out
}

// entry derives a catalogue entry. "RTX 4070 Ti SUPER" is named rtx4070ti-super, "RTX 4070 Laptop GPU" rtx4070-laptop.
func (a architecture) entry(g consumerGPU) Entry {
	name := strings.NewReplacer("rtx ", "rtx", "rx ", "rx", " ti", "ti", " xt", "xt", " gre", "gre", " gpu", "", " ", "-").Replace(strings.ToLower(g.model))
	teraCycles := float64(g.cores) * float64(g.boostMHz) * 1e6 / tera
	e := Entry{
		Name: name, Title: a.brand + " " + g.model, Kind: placement.KindGPU, Tier: a.tier, Architecture: a.name,
		Memory: placement.Bytes(g.memoryGiB) * gib, MemoryBandwidth: g.gbPerSec * giga, PCIe: g.pcie,
		Peaks:  peaks(a.bf16*teraCycles, a.f16*teraCycles, a.f32*teraCycles),
		Source: fmt.Sprintf("TechPowerUp GPU database: %d cores, %d MHz", g.cores, g.boostMHz), Note: a.note,
	}
	if desktop, isLaptop := strings.CutSuffix(name, "-laptop"); isLaptop {
		e.Aliases = []string{desktop + "-mobile"}
		e.Note = strings.TrimPrefix(e.Note+"; faster in a laptop with a high power limit", "; ")
	}
	return e
}

func turing() []consumerGPU {
	return []consumerGPU{
		{"RTX 2060", 1920, 1680, 6, 336, Slot{3, 16}},
		{"RTX 2060 12GB", 2176, 1650, 12, 336, Slot{3, 16}},
		{"RTX 2060 SUPER", 2176, 1650, 8, 448, Slot{3, 16}},
		{"RTX 2070", 2304, 1620, 8, 448, Slot{3, 16}},
		{"RTX 2070 SUPER", 2560, 1770, 8, 448, Slot{3, 16}},
		{"RTX 2080", 2944, 1710, 8, 448, Slot{3, 16}},
		{"RTX 2080 SUPER", 3072, 1815, 8, 496, Slot{3, 16}},
		{"RTX 2080 Ti", 4352, 1545, 11, 616, Slot{3, 16}},
		{"RTX 2060 Laptop GPU", 1920, 1200, 6, 336, Slot{3, 16}},
		{"RTX 2070 Laptop GPU", 2304, 1440, 8, 448, Slot{3, 16}},
		{"RTX 2070 SUPER Laptop GPU", 2560, 1380, 8, 448, Slot{3, 16}},
		{"RTX 2080 Laptop GPU", 2944, 1590, 8, 448, Slot{3, 16}},
		{"RTX 2080 SUPER Laptop GPU", 3072, 1560, 8, 448, Slot{3, 16}},
	}
}

func ampere() []consumerGPU {
	return []consumerGPU{
		{"RTX 3050", 2560, 1777, 8, 224, Slot{4, 8}},
		{"RTX 3050 6GB", 2304, 1470, 6, 168, Slot{4, 8}},
		{"RTX 3060 8GB", 3584, 1777, 8, 240, Slot{4, 16}},
		{"RTX 3060 Ti", 4864, 1665, 8, 448, Slot{4, 16}},
		{"RTX 3070", 5888, 1725, 8, 448, Slot{4, 16}},
		{"RTX 3070 Ti", 6144, 1770, 8, 608, Slot{4, 16}},
		{"RTX 3080 12GB", 8960, 1710, 12, 912, Slot{4, 16}},
		{"RTX 3080 Ti", 10240, 1665, 12, 912, Slot{4, 16}},
		{"RTX 3090 Ti", 10752, 1860, 24, 1008, Slot{4, 16}},
		{"RTX 3050 Laptop GPU", 2048, 1343, 4, 192, Slot{4, 8}},
		{"RTX 3050 Ti Laptop GPU", 2560, 1035, 4, 192, Slot{4, 8}},
		{"RTX 3060 Laptop GPU", 3840, 1425, 6, 336, Slot{4, 16}},
		{"RTX 3070 Laptop GPU", 5120, 1560, 8, 448, Slot{4, 16}},
		{"RTX 3070 Ti Laptop GPU", 5888, 1410, 8, 448, Slot{4, 16}},
		{"RTX 3080 Laptop GPU", 6144, 1545, 8, 448, Slot{4, 16}},
		{"RTX 3080 Ti Laptop GPU", 7424, 1260, 16, 512, Slot{4, 16}},
	}
}

func ada() []consumerGPU {
	return []consumerGPU{
		{"RTX 4060", 3072, 2460, 8, 272, Slot{4, 8}},
		{"RTX 4060 Ti 8GB", 4352, 2535, 8, 288, Slot{4, 8}},
		{"RTX 4070 SUPER", 7168, 2475, 12, 504, Slot{4, 16}},
		{"RTX 4070 Ti", 7680, 2610, 12, 504, Slot{4, 16}},
		{"RTX 4070 Ti SUPER", 8448, 2610, 16, 672, Slot{4, 16}},
		{"RTX 4080 SUPER", 10240, 2550, 16, 736, Slot{4, 16}},
		{"RTX 4050 Laptop GPU", 2560, 1755, 6, 192, Slot{4, 8}},
		{"RTX 4060 Laptop GPU", 3072, 1890, 8, 256, Slot{4, 8}},
		{"RTX 4070 Laptop GPU", 4608, 1695, 8, 256, Slot{4, 8}},
		{"RTX 4080 Laptop GPU", 7424, 1665, 12, 432, Slot{4, 16}},
		{"RTX 4090 Laptop GPU", 9728, 1695, 16, 576, Slot{4, 16}},
	}
}

func blackwell() []consumerGPU {
	return []consumerGPU{
		{"RTX 5050", 2560, 2572, 8, 320, Slot{5, 8}},
		{"RTX 5060", 3840, 2497, 8, 448, Slot{5, 8}},
		{"RTX 5060 Ti", 4608, 2572, 16, 448, Slot{5, 8}},
		{"RTX 5060 Ti 8GB", 4608, 2572, 8, 448, Slot{5, 8}},
		{"RTX 5070", 6144, 2512, 12, 672, Slot{5, 16}},
		{"RTX 5050 Laptop GPU", 2560, 1500, 8, 384, Slot{5, 16}},
		{"RTX 5060 Laptop GPU", 3328, 1455, 8, 384, Slot{5, 16}},
		{"RTX 5070 Laptop GPU", 4608, 1425, 8, 384, Slot{5, 16}},
		{"RTX 5070 Ti Laptop GPU", 5888, 1447, 12, 672, Slot{5, 16}},
		{"RTX 5080 Laptop GPU", 7680, 1500, 16, 896, Slot{5, 16}},
		{"RTX 5090 Laptop GPU", 10496, 1515, 24, 896, Slot{5, 16}},
	}
}

func rdna2() []consumerGPU {
	return []consumerGPU{
		{"RX 6600", 1792, 2491, 8, 224, Slot{4, 8}},
		{"RX 6700 XT", 2560, 2581, 12, 384, Slot{4, 16}},
		{"RX 6800", 3840, 2105, 16, 512, Slot{4, 16}},
		{"RX 6800 XT", 4608, 2250, 16, 512, Slot{4, 16}},
		{"RX 6900 XT", 5120, 2250, 16, 512, Slot{4, 16}},
	}
}

func rdna3() []consumerGPU {
	return []consumerGPU{
		{"RX 7600", 2048, 2655, 8, 288, Slot{4, 8}},
		{"RX 7600 XT", 2048, 2755, 16, 288, Slot{4, 8}},
		{"RX 7700 XT", 3456, 2544, 12, 432, Slot{4, 16}},
		{"RX 7800 XT", 3840, 2430, 16, 624, Slot{4, 16}},
		{"RX 7900 GRE", 5120, 2245, 16, 576, Slot{4, 16}},
		{"RX 7900 XT", 5376, 2394, 20, 800, Slot{4, 16}},
	}
}

func rdna4() []consumerGPU {
	return []consumerGPU{
		{"RX 9060 XT", 2048, 3130, 16, 322, Slot{5, 16}},
		{"RX 9060 XT 8GB", 2048, 3130, 8, 322, Slot{5, 16}},
		{"RX 9070", 3584, 2520, 16, 645, Slot{5, 16}},
		{"RX 9070 XT", 4096, 2970, 16, 645, Slot{5, 16}},
	}
}
