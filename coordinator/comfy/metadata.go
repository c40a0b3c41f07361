// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"encoding/binary"
	"encoding/json/jsontext"

	"github.com/distorch/distorch/coordinator/comfy/internal/python"
)

// metadataKey names a client's own fields for the messages of a prompt, in its request and in extra_data. The
// front end uses them to show a run in the tab of its workflow.
const metadataKey = "workflow_metadata"

// maxMetadataBytes is ComfyUI's limit, for the metadata as Python encodes it.
const maxMetadataBytes = 256

// chooseMetadata returns a prompt's metadata, or nil. That is the requested object if it is valid, and otherwise the id
// of the workflow in extra_data.
func chooseMetadata(requested jsontext.Value, extra *object) jsontext.Value {
	if isValidMetadata(requested) {
		return requested
	}
	id, _ := asText(workflowID(extra.JSON()))
	if derived := fields("workflow_id", id).JSON(); id != "" && isValidMetadata(derived) {
		return derived
	}
	return nil
}

func isValidMetadata(v jsontext.Value) bool {
	if v.Kind() != '{' {
		return false
	}
	value, err := python.Parse(v)
	return err == nil && python.DumpsLength(value) <= maxMetadataBytes
}

// metadata returns the fields for the messages of the prompt, or nil.
func (r *run) metadata() *object {
	if r.cachedMetadata == nil && r.body != nil {
		extra, _ := readObject(r.body.extra)
		metadata, _ := readObject(firstOf(extra, metadataKey))
		r.cachedMetadata = metadata.Clone()
	}
	return r.cachedMetadata
}

// addMetadata returns a message's data with the prompt's metadata, if it names a prompt. Its own fields take precedence.
func (r *run) addMetadata(data jsontext.Value) jsontext.Value {
	if len(r.metadata().Members()) == 0 {
		return data
	}
	o, _ := readObject(data)
	if _, ok := o.Get("prompt_id"); !ok {
		return data
	}
	return r.metadata().Merge(o.Members()...).JSON()
}

// previewFrame returns binary event 4 of an image, whose description gets the prompt's metadata.
func (r *run) previewFrame(description jsontext.Value, image []byte) frame {
	description = r.addMetadata(description)
	out := binary.BigEndian.AppendUint32(nil, eventPreviewDescribe)
	out = binary.BigEndian.AppendUint32(out, uint32(len(description)))
	return frame{binary: true, data: append(append(out, description...), image...)}
}
