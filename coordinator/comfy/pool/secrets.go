// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"bytes"
	"encoding/json"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy"
)

// declaredSecrets returns the secrets that the hidden inputs of a node class receive.
func declaredSecrets(info *object) []string {
	raw, _ := info.Get("input")
	groups, _ := asObject(raw)
	hidden, _ := groups.Get("hidden")
	return slices.DeleteFunc(comfy.Secrets(), func(key string) bool { return !bytes.Contains(hidden, quote(strings.ToUpper(key))) })
}

// extraDataFor returns a prompt's extra_data without the secrets that no node of g receives. ComfyUI's page sends
// the account's token with every prompt. classes are the worker's, and g may be a part of the prompt.
func extraDataFor(g graph, classes map[string]class, extraData json.RawMessage) *object {
	extra, _ := asObject(extraData)
	unused := comfy.Secrets()
	for _, n := range g.nodes {
		unused = slices.DeleteFunc(unused, func(key string) bool { return slices.Contains(classes[n.class].secrets, key) })
	}
	return extra.Without(unused...)
}
