// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package clusters

import "fmt"

// Household is the hardware of a row in the manual's table of gains. ComfyUI runs on the PC den.
type Household struct {
	Title       string
	ClusterFile string
}

// Households returns the rows of the manual's table of gains.
func Households() []Household {
	const pc = "  - {name: %s, nic: %s, ram: %s, disk: nvme, devices: [%s]}\n"
	twoPCs := func(nic, first, second string) string {
		den := fmt.Sprintf(pc, "den", nic, "64GB", "{device: "+first+"}")
		attic := fmt.Sprintf(pc, "attic", nic, "32GB", "{device: "+second+"}")
		return "nodes:\n" + den + attic
	}
	onePC := func(first, second string) string {
		return "nodes:\n" + fmt.Sprintf(pc, "den", "1gbps", "64GB", "{device: "+first+"}, {device: "+second+"}")
	}
	return []Household{
		{"2 x RTX 3060, 1 GbE", twoPCs("1gbps", "rtx3060-12gb", "rtx3060-12gb")},
		{"2 x RTX 3090, 2.5 GbE", twoPCs("2.5gbps", "rtx3090", "rtx3090")},
		{"2 x RTX 3090, 10 GbE", twoPCs("10gbps", "rtx3090", "rtx3090")},
		{"RTX 5070 Ti + 3080, 2.5 GbE", twoPCs("2.5gbps", "rtx5070ti", "rtx3080")},
		{"RTX 4090 + 3060, 1 GbE", twoPCs("1gbps", "rtx4090", "rtx3060-12gb")},
		{"RTX 4070 + M4 Max, 1 GbE", twoPCs("1gbps", "rtx4070", "m4-max")},
		{"2 x RTX 3090 in one PC", onePC("rtx3090", "rtx3090")},
		{"RTX 3090 + 3060 in one PC", onePC("rtx3090", "rtx3060-12gb")},
	}
}

// GainModel is the model of a column in the manual's table of gains.
type GainModel struct {
	Title string
	Name  string // as `distorch plan --model` takes it
}

// GainModels returns the columns of the manual's table of gains.
func GainModels() []GainModel {
	return []GainModel{
		{"Z-Image-Turbo", "z-image-turbo"},
		{"FLUX.2 klein 9B", "flux2-klein-9b-fp8"},
		{"Qwen-Image-Edit", "qwen-image-edit-fp8"},
		{"WAN 2.2 Lightning", "wan2.2-14b-lightning-fp8"},
		{"LTX-2 distilled", "ltx-2-distilled-fp8"},
	}
}
