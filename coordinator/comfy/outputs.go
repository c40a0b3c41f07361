// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"encoding/json/jsontext"
	"path"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy/internal/python"
)

// maxPreviewText is how many characters of a text a job's preview has.
const maxPreviewText = 1024

// How good a preview an output is; unseen is none.
const (
	unseen = iota
	plainText
	textFile
	temporary
	saved
)

// summarise counts the outputs and picks the one to show: a saved picture, clip or
// model before a temporary one, that before a text file, and a text last.
func (j *job) summarise(outputs *object) {
	best := unseen
	show := func(rank int, o *object, node, kind string) {
		if rank <= best {
			return
		}
		best = rank
		o.Set("nodeId", text(node))
		if _, has := o.Get("mediaType"); !has {
			o.Set("mediaType", text(kind))
		}
		j.preview = o.JSON()
	}
	eachOutput(outputs, func(node, kind string, item jsontext.Value) jsontext.Value {
		o, err := readObject(asFile(item))
		if err != nil { // a text is no output, but shown where there is no other
			if kind == "text" {
				show(plainText, textPreview(item), node, kind)
			}
			return item
		}
		j.outputs++
		rank := previewRank(kind, o)
		if rank > unseen {
			j.previewable++
		}
		show(rank, o, node, kind)
		return item
	})
}

// shownOutputs are a job's outputs with the names of 3D models as files.
func shownOutputs(outputs jsontext.Value) jsontext.Value {
	o, err := readObject(outputs)
	if err != nil {
		return outputs
	}
	return eachOutput(o, func(_, _ string, item jsontext.Value) jsontext.Value { return asFile(item) }).JSON()
}

// eachOutput passes what the nodes gave by f, which returns what stands in its place.
func eachOutput(outputs *object, f func(node, kind string, item jsontext.Value) jsontext.Value) *object {
	out := &object{}
	for _, node := range outputs.Members() {
		out.Set(node.Name, node.Value)
		kinds, err := readObject(node.Value)
		if err != nil {
			continue
		}
		for i, k := range kinds.Members() {
			items, err := elements(k.Value)
			if err != nil || k.Name == "animated" {
				continue
			}
			for at, item := range items {
				items[at] = f(node.Name, k.Name, item)
			}
			kinds.Members()[i].Value = array(items...)
		}
		out.Set(node.Name, kinds.JSON())
	}
	return out
}

func extension(file string, of ...string) bool {
	return slices.Contains(of, strings.ToLower(path.Ext(file)))
}

func isModel3D(file string) bool { return extension(file, ".obj", ".fbx", ".gltf", ".glb", ".usdz") }

// asFile makes a file of the bare name of a 3D model, which some nodes give.
func asFile(item jsontext.Value) jsontext.Value {
	name, ok := asText(item)
	if !ok || !isModel3D(name) {
		return item
	}
	return fields("filename", name, "type", "output", "subfolder", "", "mediaType", "3d").JSON()
}

func textPreview(item jsontext.Value) *object {
	if parts, err := elements(item); err == nil && len(parts) > 0 {
		item = parts[0]
	}
	value, _ := python.Parse(item)
	content := []rune(python.Str(value))
	o := fields("content", string(content[:min(len(content), maxPreviewText)]))
	if len(content) > maxPreviewText {
		o.Set("truncated", encode(true))
	}
	return o
}

func previewRank(kind string, o *object) int {
	file, _ := asText(firstOf(o, "filename"))
	mime, _ := asText(firstOf(o, "format"))
	where, _ := asText(firstOf(o, "type"))
	switch {
	case kind == "text" || extension(file, ".txt", ".md", ".json"):
		return textFile
	case !slices.Contains([]string{"images", "video", "audio", "3d"}, kind) && !isModel3D(file) &&
		!strings.HasPrefix(mime, "video/") && !strings.HasPrefix(mime, "audio/"):
		return unseen
	case where == "output":
		return saved
	}
	return temporary
}
