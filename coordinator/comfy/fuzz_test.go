// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"encoding/json/jsontext"
	"testing"
)

// FuzzPrompt: whatever is posted is answered 200, 400 or 500, a valid prompt is JSON
// that validates again to the same, and its answer is JSON.
func FuzzPrompt(f *testing.F) {
	for _, file := range []string{"prompt-errors", "prompt-accepted"} {
		for _, item := range recording(f, file) {
			if item.Request != nil && len(item.Request.Body) > 0 {
				f.Add([]byte(item.Request.Body))
			}
		}
	}
	for _, s := range []string{`{"prompt":{"2":{"class_type":"PreviewImage","inputs":{"images":["2",0]}}}}`, `[]`, `"prompt"`, `{"prompt":{"1":{"class_type":"SaveImage","inputs":{"filename_prefix":{"__value__":[1]}}}},"number":"1e3","partial_execution_targets":"1"}`} {
		f.Add([]byte(s))
	}
	f.Add([]byte(`{"prompt":{"1":{"class_type":"Old","inputs":{"a":["1",0]}},"2":{"class_type":"PreviewImage","inputs":{"images":["1",1]}}}}`))
	b := newFake(f, 0, succeed)
	b.replacements = map[string]Replacement{"Old": {Class: "ImageInvert", Inputs: []ReplacedInput{{Name: "image", From: "a"}}, Outputs: []ReplacedOutput{{From: 1}}}}
	s, err := New(Config{Backend: b, Dir: f.TempDir()})
	if err != nil {
		f.Fatal(err)
	}
	f.Cleanup(func() { s.user.Close() })
	f.Fuzz(func(t *testing.T, body []byte) { readTwice(t, s, body) })
}

// readTwice holds a prompt that was read against itself read again.
func readTwice(t *testing.T, s *Server, body []byte) {
	e, answered, refused, err := s.read(t.Context(), body, origin{isClient: true})
	switch {
	case err != nil:
		return
	case refused != nil:
		if !json.Valid(refused.Body()) {
			t.Fatalf("refused with %s", refused.Body())
		}
		return
	}
	if !json.Valid(answered) || !json.Valid(e.item(e.body.Load())) {
		t.Fatalf("answered %s for %s", answered, e.item(e.body.Load()))
	}
	again := fields("prompt", e.body.Load().prompt.Graph, "partial_execution_targets", e.body.Load().prompt.Outputs, "number", e.number).JSON()
	e2, _, refused, err := s.read(t.Context(), again, origin{})
	if err != nil || refused != nil {
		t.Fatalf("%s is not valid again: %v, %v", again, refused, err)
	}
	if string(e2.body.Load().prompt.Graph) != string(e.body.Load().prompt.Graph) || e2.order != e.order {
		t.Fatalf("%s is %s the second time", e.body.Load().prompt.Graph, e2.body.Load().prompt.Graph)
	}
}

// FuzzFrames: whatever a worker sends, clients get frames and history stays JSON.
func FuzzFrames(f *testing.F) {
	for _, item := range recording(f, "ws") {
		for _, raw := range item.Frames {
			var m Message
			if json.Unmarshal(raw, &m) == nil {
				f.Add(m.Type, []byte(m.Data), []byte{0, 0, 0, 4, 0, 0, 0, 2, '{', '}', 1})
			}
		}
	}
	s, err := New(Config{Backend: newFake(f, 0, succeed), Dir: f.TempDir()})
	if err != nil {
		f.Fatal(err)
	}
	f.Cleanup(func() { s.user.Close() })
	f.Fuzz(func(t *testing.T, kind string, data, binaryFrame []byte) {
		e := &entry{id: "p", number: jsontext.Value("0"), client: "c", hasClient: true}
		k := newSocket("c", func() {})
		s.hub.join(k)
		r := newRun(s.driver, e, &body{prompt: &Prompt{ID: "p"}, shown: jsontext.Value("{}"), extra: jsontext.Value("{}")})
		r.Text(Message{Type: kind, Data: data})
		r.Binary(binaryFrame)
		r.Text(Message{Type: kind, Data: data})
		if rec := r.end(nil); !json.Valid(bytes.Join(rec.pieces(), nil)) || !json.Valid(rec.job.object().JSON()) {
			t.Fatalf("history %s", bytes.Join(rec.pieces(), nil))
		}
		r.relayEnd()
		frames, _ := k.take()
		for _, fr := range frames {
			if !fr.binary && !json.Valid(fr.data) {
				t.Fatalf("frame %q", fr.data)
			}
			if fr.binary && len(fr.data) >= 8 && binary.BigEndian.Uint32(fr.data) == eventPreviewDescribe {
				t.Fatal("a client that did not ask for it got a preview with its node")
			}
		}
	})
}

// FuzzUploadNames: a name that is accepted stays in its folder.
func FuzzUploadNames(f *testing.F) {
	for _, s := range []string{"x.png", "../x", `a\b`, "a/../../b", "C:/x", "/x", ".", "x [output]"} {
		f.Add(s, s)
	}
	f.Fuzz(func(t *testing.T, name, sub string) {
		if (FileRef{name, sub, "input"}).Check() == nil && !localPath(sub, name) {
			t.Errorf("%q in %q leads out", name, sub)
		}
		if ref, err := ParseFileName(name, "input"); err == nil && !localPath(ref.Subfolder, ref.Name) {
			t.Errorf("%q leads out: %+v", name, ref)
		}
	})
}

// localPath is a second opinion on whether a path stays inside: it walks it.
func localPath(sub, name string) bool {
	depth := 0
	part := ""
	for _, r := range sub + "/" + name + "/" {
		if r != '/' && r != '\\' {
			part += string(r)
			continue
		}
		switch part {
		case "", ".":
		case "..":
			depth--
		default:
			depth++
		}
		if depth < 0 {
			return false
		}
		part = ""
	}
	return depth > 0 && (sub == "" || sub[0] != '/' && sub[0] != '\\')
}
