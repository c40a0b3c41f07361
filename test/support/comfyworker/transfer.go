// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfyworker

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
)

// The classes of distorch's node pack that transfer values between workers.
const (
	sendClass    = "DistorchSend"
	receiveClass = "DistorchReceive"

	sendInfo    = `{"input":{"required":{"value":["*"],"key":["STRING"]}},"output":[],"name":"DistorchSend","python_module":"custom_nodes.distorch","output_node":true}`
	receiveInfo = `{"input":{"required":{"file":["STRING"]}},"output":["*"],"name":"DistorchReceive","python_module":"custom_nodes.distorch","output_node":false}`
)

// ErrLiveObject makes a DistorchSend node refuse its value as the node pack does. Config.Node returns it.
var ErrLiveObject = errors.New("value[0] is a scripted.Model, which is not data")

// Exception is an error with a Python type. Config.Node may return it.
type Exception struct{ Type, Message string }

func (e *Exception) Error() string { return e.Message }

func exceptionType(err error) string {
	if e, ok := errors.AsType[*Exception](err); ok {
		return e.Type
	}
	if errors.Is(err, ErrLiveObject) {
		return "DistorchLiveObject"
	}
	return "RuntimeError"
}

// value stands for the output of a node. A transferred value equals the original, so a prompt
// gives the same image whether or not it is split.
func (it *item) value(from string, slot json.RawMessage, memo map[string]string) string {
	if it.nodes[from].Class == receiveClass {
		return it.received[from]
	}
	return fmt.Sprintf("%s:%s", it.signature(from, memo), slot)
}

// readValues reads the files of the prompt's DistorchReceive nodes.
func (w *Worker) readValues(it *item) {
	w.mu.Lock()
	defer w.mu.Unlock()
	it.received = map[string]string{}
	for id, n := range it.nodes {
		var names string
		if n.Class != receiveClass || json.Unmarshal(n.Inputs["file"], &names) != nil {
			continue
		}
		for name := range strings.SplitSeq(names, "\n") {
			it.received[id] += string(w.files[key("input", "", name)])
		}
	}
}

// writeValue runs a DistorchSend node and returns its ui output.
func (w *Worker) writeValue(it *item, n Node) (json.RawMessage, error) {
	var name, from string
	var link [2]json.RawMessage
	if err := errors.Join(json.Unmarshal(n.Inputs["key"], &name), json.Unmarshal(n.Inputs["value"], &link), json.Unmarshal(link[0], &from)); err != nil {
		return nil, err
	}
	name += ".safetensors"
	w.Put("temp", "distorch", name, []byte(it.value(from, link[1], map[string]string{})))
	return json.Marshal(map[string]any{"distorch_values": []any{map[string]any{"filename": name, "subfolder": "distorch", "type": "temp"}}})
}
