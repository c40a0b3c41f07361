// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package batchfiles

import (
	"bytes"
	"encoding/json"
	"errors"

	"github.com/distorch/distorch/coordinator/farm/pyjson"
	"github.com/distorch/distorch/internal/base/plaintext"
)

// ReadWorkflow returns the prompt in a workflow file as standard JSON, and its extra_data or nil. The file
// is a workflow in API format, a body of POST /prompt, or a PNG that ComfyUI saved. Text that is none of
// these is returned as it is, for batch.ParseWorkflow to explain.
func ReadWorkflow(name string, content []byte) (prompt, extra json.RawMessage, _ error) {
	const export = "open it in ComfyUI, choose File > Export (API) and use that file"
	if bytes.HasPrefix(content, []byte(pngSignature)) {
		texts, err := readPNGTexts(content)
		switch {
		case err != nil:
			return nil, nil, err
		case texts["prompt"] != nil:
			return pyjson.Escape(texts["prompt"]), nil, nil
		case texts["workflow"] != nil:
			return nil, nil, errors.New("the PNG has only a workflow in the editor's format; " + export)
		}
		return nil, nil, errors.New("the PNG has no workflow; image editors and websites remove it, so use the file that ComfyUI saved")
	}
	if IsMedia(name) {
		return nil, nil, errors.New("this is not a workflow file or a PNG; " + export)
	}
	text, err := plaintext.Decode(content)
	if err != nil {
		return nil, nil, err
	}
	prompt = pyjson.Escape([]byte(text))
	var body, nodes map[string]json.RawMessage
	// A node may have the id "prompt" too.
	if json.Unmarshal(prompt, &body) != nil || json.Unmarshal(body["prompt"], &nodes) != nil || nodes["class_type"] != nil {
		return prompt, nil, nil
	}
	if body["partial_execution_targets"] != nil && string(body["partial_execution_targets"]) != "null" {
		return nil, nil, errors.New("a batch runs all outputs; delete partial_execution_targets, and the output nodes that should not run")
	}
	if extra = body["extra_data"]; string(extra) == "null" {
		extra = nil
	}
	return body["prompt"], extra, nil
}
