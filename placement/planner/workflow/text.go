// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package workflow

import (
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/base/plaintext"
)

// MinSpeedup is the smallest speed-up that counts as one.
const MinSpeedup = 1.02

// CompareSpeed words a speed-up, such as "16 % faster" or "2.0 times as fast". With object, it ends in "than" or "as".
func CompareSpeed(speedup float64, object bool) string {
	text, link := "no faster", " than"
	switch {
	case speedup >= 1.95:
		text, link = fmt.Sprintf("%.1f times as fast", speedup), " as"
	case speedup >= MinSpeedup:
		text = fmt.Sprintf("%.0f %% faster", 100*(speedup-1))
	case speedup <= 1/1.95:
		text, link = fmt.Sprintf("%.1f times as slow", 1/speedup), " as"
	case speedup <= 1/MinSpeedup:
		text = fmt.Sprintf("%.0f %% slower", 100*(1/speedup-1))
	}
	if object {
		return text + link
	}
	return text
}

// sentence states the comparison.
func (c *Comparison) sentence(noun string) string {
	switch {
	case c.IsAloneUnknown:
		return fmt.Sprintf("There is no forecast for ComfyUI alone on %s, because the planner has no GPU rates for it.", c.Node)
	case c.Alone == nil:
		return fmt.Sprintf("ComfyUI alone cannot make this %s on %s, but it can with distorch.", noun, c.Node)
	case !c.UsesCluster():
		return fmt.Sprintf("Against ComfyUI alone on %s, distorch's loaders speed up neither one %s nor a queue.", c.Node, noun)
	}
	return fmt.Sprintf("Against ComfyUI alone on %s, one %s is %s, and %s is %s.", c.Node, noun, CompareSpeed(c.Speedup, false), c.DescribeQueue(), CompareSpeed(c.QueueSpeedup, false))
}

// hasWorkers reports whether workers compute the queue. Otherwise its prompts take as long as single ones.
func (c *Comparison) hasWorkers() bool {
	return c.Distorch.QueueImageSeconds < c.Distorch.ImageSeconds
}

// DescribeQueue names the queue that the forecast holds for. ComfyUI runs prompts with distorch's loaders one after
// another, so only a workflow with its own loaders gets workers.
func (c *Comparison) DescribeQueue() string {
	if c.hasWorkers() {
		return "a queue with your own loaders"
	}
	return "a queue"
}

func (c *Comparison) isAllKept() bool { return slices.Contains(c.Keep, Diffusion) }

// UsesCluster reports whether one image or a queue leaves ComfyUI.
func (c *Comparison) UsesCluster() bool { return !c.isAllKept() || c.hasWorkers() }

// Advice says which loaders to keep. It is empty if all parts belong on the cluster.
func (c *Comparison) Advice() string {
	switch {
	case len(c.Keep) == 0:
		return ""
	case c.isAllKept():
		return "ComfyUI's own loaders, because every part is faster inside ComfyUI"
	case len(c.Keep) == 1:
		return fmt.Sprintf("ComfyUI's own loader for the %s, which is faster inside ComfyUI", c.Keep[0].title())
	}
	return fmt.Sprintf("ComfyUI's own loaders for the %s and the %s, which are faster inside ComfyUI", c.Keep[0].title(), c.Keep[1].title())
}

// Table returns both forecasts as the cells of a table. format shows a time in seconds.
func (c *Comparison) Table(noun string, format func(float64) string) (header []string, rows [][]string) {
	add := func(name string, l Layout) {
		row := []string{name}
		for _, seconds := range []float64{l.EncodeSeconds, l.LoadSeconds, l.StepsSeconds, l.DecodeSeconds, l.ImageSeconds, l.QueueImageSeconds} {
			row = append(row, format(seconds))
		}
		if len(l.Parts) == 1 {
			row[1], row[2], row[4] = "", "", ""
		}
		rows = append(rows, row)
	}
	if c.UsesCluster() {
		add("with distorch", c.Distorch)
	}
	if c.Alone != nil {
		add("ComfyUI alone", *c.Alone)
	}
	return []string{"WHOLE " + strings.ToUpper(noun), "ENCODE", "LOAD", "STEPS", "DECODE", "TOTAL", "IN A QUEUE"}, rows
}

// Lines returns the places of the parts and the assumptions, for a terminal.
func (c *Comparison) Lines() (lines []string) {
	if !c.isAllKept() {
		onCluster := Layout{Parts: slices.DeleteFunc(slices.Clone(c.Distorch.Parts), func(l Location) bool { return slices.Contains(c.Keep, l.Role) })}
		lines = append(lines, "parts: "+onCluster.describe(len(onCluster.Parts) == len(Roles())))
	}
	if c.UsesCluster() {
		lines = append(lines, "queue: one ComfyUI's prompts are sampled on "+listDevices(c.QueueDevices))
	}
	if c.hasWorkers() {
		lines = append(lines, `queue: that needs "Use my other GPUs" with your own loaders, and a worker on each other GPU`)
	}
	if c.FileCopy != nil {
		lines = append(lines, "copy: "+c.FileCopy.Text)
	}
	assumed := "assumed: precision " + c.Precision
	if c.TextEncoder != nil {
		assumed += fmt.Sprintf(", %s in %s (%s), %s (%s)", c.TextEncoder.Name, c.TextEncoder.Stored, c.TextEncoder.WeightBytes, c.VAE.Name, c.VAE.WeightBytes)
	} else {
		assumed += "; the text encoder and the VAE are not known, and not counted"
	}
	if lines = append(lines, assumed); c.IsNodeAssumed {
		lines = append(lines, fmt.Sprintf("assumed: ComfyUI runs on %s; a cluster file names another machine with `comfyui: NAME`", c.Node))
	}
	return lines
}

// listDevices names up to two devices, or else counts them.
func listDevices(devices []Device) string {
	const maxNamed = 2
	if len(devices) > maxNamed {
		return fmt.Sprintf("%d devices", len(devices))
	}
	return strings.Join(plaintext.First(devices, maxNamed, func(d Device) string { return d.Node + "/" + d.ID }), " and ")
}
