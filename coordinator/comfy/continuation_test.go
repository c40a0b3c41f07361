// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy_test

import (
	"encoding/json"
	"fmt"
	"maps"
	"strconv"
	"strings"
	"testing"

	"github.com/distorch/distorch/test/support/comfyworker"
)

// partsClass queues its prompt again for each of four parts. The part slow_part waits like the node "slow".
const partsClass = `{"input":{"required":{"part":["INT",{}],"slow_part":["INT",{}]}},"output":[],"output_node":true}`

// saveInParts is the script of partsClass. Each part saves an image, and the last one also a video.
func saveInParts(w *comfyworker.Worker, n comfyworker.Node) json.RawMessage {
	if n.Class != "Parts" {
		return nil
	}
	part, _ := strconv.Atoi(string(n.Inputs["part"]))
	w.Put("output", "", fmt.Sprintf("part%d.png", part), []byte("image"))
	rest := `"unfinished_batch":[true]`
	if part < 4 {
		w.Requeue(n.ID, "part", json.RawMessage(strconv.Itoa(part+1)))
	} else {
		w.Put("output", "", "video.mp4", []byte("video"))
		rest = `"gifs":[{"filename":"video.mp4"}]`
	}
	return fmt.Appendf(nil, `{"images":[{"filename":"part%d.png"}],%s}`, part, rest)
}

func inParts(slowPart int) string {
	return strings.Replace(submission("a", "last", ""), `{"empty":`, fmt.Sprintf(`{"parts":{"class_type":"Parts","inputs":{"part":1,"slow_part":%d}},"empty":`, slowPart), 1)
}

func (d *dispatcher) expectAllParts() {
	d.t.Helper()
	expectCounts(d.t, d.outcome("a"), map[string]int{
		`"part1.png"`: 1, `"part2.png"`: 1, `"part3.png"`: 1, `"part4.png"`: 1, `"video.mp4"`: 1, `firsta_0`: 1,
		"unfinished_batch": 0, `"execution_start"`: 1, `"status_str":"success"`: 1,
	})
	d.worker.Kill()
	if got := d.get("/view?filename=video.mp4"); got != "video" {
		d.t.Errorf("the video has %q", got)
	}
}

func TestPromptsThatANodeQueuesContinueItsPrompt(t *testing.T) {
	d := newSite(t).start()
	frames := d.listen()
	d.post("/prompt", inParts(0))
	expectCounts(t, frames(), map[string]int{`"execution_start"`: 1, `"execution_success"`: 1, `"type":"executed"`: 6, "requeued": 0})
	d.expectAllParts()
}

func TestContinuationIsAdopted(t *testing.T) {
	s := newSite(t)
	d := s.start()
	d.post("/prompt", inParts(2))
	s.await("the second part", func() bool { return len(s.reached) > 0 && s.db.contains(`"continued"`) })
	d.kill()
	s.proceed <- struct{}{}
	s.start().expectAllParts()
}

func TestContinuationStartsOverOnANewWorker(t *testing.T) {
	s := newSite(t)
	d := s.start()
	d.post("/prompt", inParts(2))
	s.await("the second part", func() bool { return len(s.reached) > 0 && s.db.contains(`"continued"`) })
	d.kill()
	s.worker.Kill()
	s.startWorker()
	s.proceed <- struct{}{}
	s.start().expectAllParts()
}

func TestInterruptEndsAContinuation(t *testing.T) {
	s := newSite(t)
	d := s.start()
	d.post("/prompt", inParts(3))
	s.await("the third part", func() bool { return len(s.reached) > 0 })
	d.post("/interrupt", `{"prompt_id":"a"}`)
	expectCounts(t, d.outcome("a"), map[string]int{`"execution_interrupted"`: 1, "video.mp4": 0})
}

func TestLaterPromptsDoNotContinueOneOfARestoredBackup(t *testing.T) {
	s := newSite(t)
	d := s.start()
	d.post("/prompt", submission("a", "slow", ""))
	s.awaitSlow()
	var backup map[string][]byte
	s.db.locked(func() { backup = maps.Clone(s.db.values) })
	s.proceed <- struct{}{}
	d.post("/prompt", submission("b", "last", ""))
	d.outcome("b")
	d.kill()
	s.db.locked(func() { s.db.values = backup })
	expectCounts(t, s.start().outcome("a"), map[string]int{"lasta_0": 1, "lastb_0": 0})
}
