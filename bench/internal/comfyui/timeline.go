// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/coder/websocket"
	"golang.org/x/sync/errgroup"
)

// promptTimeline summarises the events that ComfyUI's page gets for prompts with the same nodes.
type promptTimeline struct {
	begin, end              time.Time
	firstSampler, firstStep time.Time
	parallel                time.Duration // in encoders, samplers and VAEs, which another PC can run
	saved, succeeded        int           // prompts
	ends                    []time.Time   // of each prompt

	class string // of the running node
	since time.Time
}

func isSampler(class string) bool {
	return slices.Contains([]string{"KSampler", "KSamplerAdvanced", "SamplerCustomAdvanced"}, class)
}

// add records an event. class is that of its node, or "".
func (t *promptTimeline) add(now time.Time, event, class string) {
	switch event {
	case "executing":
		if isSampler(t.class) || slices.Contains([]string{"CLIPTextEncode", "VAEDecode", "LTXVAudioVAEDecode", "LTXVLatentUpsampler"}, t.class) {
			t.parallel += now.Sub(t.since)
		}
		t.class, t.since = class, now
		if isSampler(class) && t.firstSampler.IsZero() {
			t.firstSampler = now
		}
	case "progress":
		if isSampler(class) && t.firstStep.IsZero() {
			t.firstStep = now
		}
	case "executed":
		if class == "SaveImage" || class == "SaveVideo" {
			t.saved++
		}
	case "execution_success":
		t.succeeded, t.end, t.ends = t.succeeded+1, now, append(t.ends, now)
	}
}

func (t *promptTimeline) seconds() float64 { return t.end.Sub(t.begin).Seconds() }

// serialSeconds returns the time of the work that only ComfyUI's own process can do, such as saving images.
func (t *promptTimeline) serialSeconds() float64 { return t.seconds() - t.parallel.Seconds() }

// maxGain returns the gain from halving all other work, by Amdahl's law.
func (t *promptTimeline) maxGain() float64 {
	return t.seconds() / (t.serialSeconds() + t.parallel.Seconds()/2)
}

// follow queues prompts at once and adds their events to t, until all have ended. It appends the events and the
// texts below the nodes to the file page.txt.
func (c *comfyUI) follow(ctx context.Context, t *promptTimeline, prompts []promptGraph) error {
	return c.followWithNext(ctx, t, prompts, nil)
}

// followWithNext is follow for a page that then announces the prompt of the next press of Run, unless that is nil.
func (c *comfyUI) followWithNext(ctx context.Context, t *promptTimeline, prompts []promptGraph, next promptGraph) error {
	log, err := os.OpenFile(filepath.Join(c.base, "page.txt"), os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	// ComfyUI forgets a client's id when any of its connections closes, so one connection serves all prompts.
	if c.page == nil {
		if c.page, _, err = websocket.Dial(ctx, c.url+"/ws?clientId=bench", &websocket.DialOptions{HTTPClient: c.client}); err != nil {
			return err
		}
		c.page.SetReadLimit(16 << 20)
	}
	if t.begin.IsZero() {
		t.begin = time.Now()
	}
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error {
		for _, prompt := range prompts {
			if _, err := c.queue(ctx, prompt); err != nil {
				return err
			}
		}
		if next == nil {
			return nil
		}
		return c.call(ctx, "/distorch/next", map[string]any{"prompt": next}, nil)
	})
	group.Go(func() error {
		for _, prompt := range prompts {
			if err := c.followPrompt(ctx, t, prompt, log); err != nil {
				return fmt.Errorf("%w\n%s", err, strings.Join(c.process.Tail(15), "\n"))
			}
		}
		return nil
	})
	return group.Wait()
}

func (c *comfyUI) followPrompt(ctx context.Context, t *promptTimeline, prompt promptGraph, log io.Writer) error {
	ctx, cancel := context.WithTimeout(ctx, eveningPromptWithin)
	defer cancel()
	for before := t.succeeded; t.succeeded == before; {
		kind, message, err := c.page.Read(ctx)
		if err != nil {
			return fmt.Errorf("wait for the end of a prompt: %w", err)
		}
		now := time.Now()
		if kind == websocket.MessageBinary {
			fmt.Fprintf(log, "%s text %q\n", now.Format(time.StampMilli), parseNodeText(message))
			continue
		}
		var event struct {
			Type string
			Data struct{ Node string }
		}
		if err := json.Unmarshal(message, &event); err != nil {
			return fmt.Errorf("read ComfyUI's event %.200s: %w", message, err)
		}
		if event.Type == "execution_error" || event.Type == "execution_interrupted" {
			return fmt.Errorf("a prompt failed: %.1000s", message)
		}
		class := prompt.classOf(event.Data.Node)
		t.add(now, event.Type, class)
		if event.Type != "progress_state" && event.Type != "status" {
			fmt.Fprintln(log, now.Format(time.StampMilli), event.Type, class)
		}
	}
	return nil
}

// parseNodeText returns the text in a binary event, or "" for another kind, such as a preview.
func parseNodeText(message []byte) string {
	const textEvent, headerBytes = 3, 8 // the header has the kind, and the length of the node's id
	if len(message) < headerBytes || binary.BigEndian.Uint32(message) != textEvent {
		return ""
	}
	return string(message[min(len(message), headerBytes+int(binary.BigEndian.Uint32(message[4:]))):])
}
