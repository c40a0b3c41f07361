// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package workflow

import (
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/placement"
)

// Location is where a part is in a layout.
type Location struct {
	Role    Role     `json:"part"`
	Devices []Device `json:"devices"`
}

// Layout is a place for each part, with its forecast for an image that has a new prompt and follows another image.
type Layout struct {
	Parts             []Location `json:"parts"`
	EncodeSeconds     float64    `json:"encode_seconds"`
	LoadSeconds       float64    `json:"load_seconds"` // of the parts that the previous image has evicted
	StepsSeconds      float64    `json:"steps_seconds"`
	DecodeSeconds     float64    `json:"decode_seconds"`
	ImageSeconds      float64    `json:"image_seconds"`       // the sum of these four
	TransferSeconds   float64    `json:"transfer_seconds"`    // the part of ImageSeconds that is spent on the network
	QueueImageSeconds float64    `json:"queue_image_seconds"` // per image, from two ComfyUIs; in a [Comparison], from one

	moveSeconds float64
	options     []Option // of the parts on the cluster

	displacesReplica bool // a text encoder or VAE is on a device of Decision.ForReplicas
}

// add records the place of a part and the time of all its calls.
func (l *Layout) add(role Role, devices []Device, seconds float64) {
	l.Parts, l.ImageSeconds = append(l.Parts, Location{role, devices}), l.ImageSeconds+seconds
	switch role {
	case TextEncoder:
		l.EncodeSeconds = seconds
	case Diffusion:
		l.StepsSeconds = seconds
	case VAE:
		l.DecodeSeconds = seconds
	}
}

// cost is the time of an image with its share of the time to move the parts, and with the gain that its
// placements must have.
func (l Layout) cost() float64 {
	cost := l.ImageSeconds + l.moveSeconds/paybackImages
	penalty := 1.0
	for _, o := range l.options {
		penalty = max(penalty, o.RequiredGain())
	}
	if l.displacesReplica {
		penalty *= minReplicaDeviceGain
	}
	return cost * penalty
}

// DevicesOf returns the devices of a part, or nil if the workflow has no such part.
func (l Layout) DevicesOf(role Role) []Device {
	for _, p := range l.Parts {
		if p.Role == role {
			return p.Devices
		}
	}
	return nil
}

// KeepsWeightsStored reports whether the diffusion model must not be dequantised when it is loaded.
func (l Layout) KeepsWeightsStored() bool {
	return slices.ContainsFunc(l.options, func(o Option) bool { return o.isStored })
}

// Equal reports whether both layouts have all parts on the same devices.
func (l Layout) Equal(o Layout) bool {
	return slices.EqualFunc(l.Parts, o.Parts, func(a, b Location) bool { return slices.Equal(a.Devices, b.Devices) })
}

// String is, for example, "text encoder on attic/cuda:0; diffusion model and VAE on den/cuda:0".
func (l Layout) String() string { return l.describe(len(l.Parts) > 1) }

// describe lists the places of the parts. isComplete is set if these are all parts of a workflow.
func (l Layout) describe(isComplete bool) string {
	var places []string
	parts := map[string][]string{}
	for _, p := range l.Parts {
		place := listDevices(p.Devices)
		if parts[place] == nil {
			places = append(places, place)
		}
		parts[place] = append(parts[place], p.Role.title())
	}
	if len(places) == 1 && isComplete {
		return "all on " + places[0]
	}
	for i, place := range places {
		places[i] = strings.Join(parts[place], " and ") + " on " + place
	}
	return strings.Join(places, "; ")
}

// Reason says why the chosen layout is the best.
func (d *Decision) Reason() string {
	base := d.Baseline
	switch {
	case !d.Chosen.Equal(base) && base.LoadSeconds > 0:
		return fmt.Sprintf("an image takes %s, and %s with %s, where the parts evict each other for %s",
			placement.Seconds(d.Chosen.ImageSeconds), placement.Seconds(base.ImageSeconds), base, placement.Seconds(base.LoadSeconds))
	case !d.Chosen.Equal(base):
		return fmt.Sprintf("an image takes %s, and %s with %s", placement.Seconds(d.Chosen.ImageSeconds), placement.Seconds(base.ImageSeconds), base)
	case d.Chosen.KeepsWeightsStored():
		return "the diffusion model stays quantised, which leaves more memory to the other parts"
	case base.LoadSeconds > 0 && len(d.ForReplicas) > 0:
		return fmt.Sprintf("the parts evict each other for %s per image, but a queue gains more from replicas on the other devices", placement.Seconds(base.LoadSeconds))
	case base.LoadSeconds > 0:
		return fmt.Sprintf("the parts evict each other for %s per image, but other devices are too slow or would take too long to load them", placement.Seconds(base.LoadSeconds))
	}
	return "the parts fit together, and no other device is faster"
}
