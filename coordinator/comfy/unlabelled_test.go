// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"encoding/binary"
	"fmt"
	"slices"
	"testing"
)

// assignImages returns "IMAGE:PROMPT/NODE" for each binary frame. Like ComfyUI's example client, it takes the prompt
// and the node from the last "executing" message.
func assignImages(frames []frame) (assigned []string) {
	var current *object
	for _, f := range frames {
		if f.binary {
			assigned = append(assigned, fmt.Sprintf("%s:%s/%s", f.data[8:], current.Text("prompt_id"), current.Text("node")))
		} else if message, _ := readObject(f.data); message.Text("type") == "executing" {
			current, _ = readObject(firstOf(message, "data"))
		}
	}
	return assigned
}

func TestImagesOfConcurrentPromptsFollowTheirOwnNodes(t *testing.T) {
	d := newDriver(Config{}.withDefaults(), newHub())
	client := newSocket("me", func() {})
	d.hub.join(client)
	start := func(id string, hasClient bool) *run {
		r := newRun(d, &entry{id: id, client: "me", hasClient: hasClient}, nil)
		say(r, "executing", `{"node":"save","prompt_id":%q}`, id)
		return r
	}
	send := func(r *run, image string) {
		description := fmt.Sprintf(`{"prompt_id":%q,"node_id":"save"}`, r.e.id)
		head := binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint32(nil, eventPreviewDescribe), uint32(len(description)))
		r.Binary(append(head, description+image...))
		say(r, "progress", `{"node":"save","prompt_id":%q,"value":1,"max":2}`, r.e.id)
	}
	a, b, withoutClient := start("a", true), start("b", true), start("c", false)
	adopted := newRun(d, &entry{id: "d", client: "me", hasClient: true}, nil)
	send(a, "a1")
	send(b, "b1")
	send(withoutClient, "c1")
	send(b, "b2")
	send(adopted, "d1")
	a.Binary([]byte("\x00\x00\x00\x01\x00\x00\x00\x02a2"))
	frames, _ := client.take()
	if got, want := assignImages(frames), []string{"a1:a/save", "b1:b/save", "b2:b/save", "d1:d/save", "a2:a/save"}; !slices.Equal(got, want) {
		t.Errorf("the client assigns %v, want %v", got, want)
	}
	if n := len(slices.DeleteFunc(frames, func(f frame) bool { return !f.isExecuting })); n != 6 {
		t.Errorf(`%d "executing" messages, want two and one for each of the four changes of the prompt`, n)
	}
}
