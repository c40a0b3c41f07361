// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package devicename defines the form NODE/DEVICE, such as den/cuda:1, which names one device of a cluster. NODE is a
// node's name or id.
//
// Any package may import it. It imports nothing of distorch.
package devicename

import (
	"fmt"
	"slices"
	"strings"
	"unicode"
)

// cpu is the name of the only device that is not a GPU.
const cpu = "cpu"

// Join returns the name of a node's device.
func Join(node, device string) string { return node + "/" + device }

// Split returns the parts of a name. The device is empty if the name is that of a whole node.
func Split(name string) (node, device string) {
	node, device, _ = strings.Cut(name, "/")
	return node, device
}

// Check returns an error if a name has a slash but not the form NODE/DEVICE.
func Check(name string) error {
	node, device, hasSlash := strings.Cut(name, "/")
	isMalformed := node == "" || device == "" || strings.Contains(device, "/")
	if hasSlash && (isMalformed || strings.ContainsFunc(name, unicode.IsSpace)) {
		return fmt.Errorf("%.80q is neither a node nor a device; write NODE or NODE/DEVICE, such as den/cuda:1", name)
	}
	return nil
}

// List holds names of nodes and of devices, as the excludes of a deployment do. Its methods take the id and the
// name of a node, because an entry may use either.
type List []string

// HasNode reports whether the list names the whole node.
func (l List) HasNode(id, name string) bool {
	return slices.Contains(l, id) || slices.Contains(l, name)
}

// HasDevice reports whether the list names the device itself.
func (l List) HasDevice(id, name, device string) bool {
	return slices.ContainsFunc(l, func(entry string) bool {
		node, named := Split(entry)
		return named == device && named != "" && (node == id || node == name)
	})
}

// HasGPUOf reports whether the list names any GPU of the node.
func (l List) HasGPUOf(id, name string) bool {
	return slices.ContainsFunc(l, func(entry string) bool {
		node, device := Split(entry)
		return device != "" && device != cpu && (node == id || node == name)
	})
}

// Covers reports whether the list names the device or its node.
func (l List) Covers(id, name, device string) bool {
	return l.HasNode(id, name) || l.HasDevice(id, name, device)
}

// Excludes reports whether a device must not compute if the list holds a deployment's excludes. A node's CPU never
// replaces an excluded GPU, because the model would silently become many times slower.
func (l List) Excludes(id, name, device string) bool {
	return l.Covers(id, name, device) || device == cpu && l.HasGPUOf(id, name)
}
