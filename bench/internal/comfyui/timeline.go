// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfyui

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

// PromptTimeout allows for a release whose first prompt waits for the copy of both WAN models.
const PromptTimeout = 10 * time.Minute

// Timeline summarises the events that ComfyUI's page gets for prompts with the same nodes.
type Timeline struct {
	Begin, End              time.Time
	FirstSampler, FirstStep time.Time
	parallel                time.Duration // in encoders, samplers and VAEs, which another PC can run
	Saving                  time.Duration // in the nodes that save an image or a video
	Saved, Succeeded        int           // prompts
	Ends                    []time.Time   // of each prompt
	Files                   []SavedFile

	class string // of the running node
	since time.Time
}

// SavedFile is an image or a video in ComfyUI's output folder.
type SavedFile struct{ Filename, Subfolder string }

func isSampler(class string) bool {
	return slices.Contains([]string{"KSampler", "KSamplerAdvanced", "SamplerCustomAdvanced"}, class)
}

func isSaver(class string) bool { return class == "SaveImage" || class == "SaveVideo" }

// Add records an event. class is that of its node, or "".
func (t *Timeline) Add(now time.Time, event, class string) {
	switch event {
	case "executing":
		if isSampler(t.class) || slices.Contains([]string{"CLIPTextEncode", "VAEDecode", "LTXVAudioVAEDecode", "LTXVLatentUpsampler"}, t.class) {
			t.parallel += now.Sub(t.since)
		}
		t.class, t.since = class, now
		if isSampler(class) && t.FirstSampler.IsZero() {
			t.FirstSampler = now
		}
	case "progress":
		if isSampler(class) && t.FirstStep.IsZero() {
			t.FirstStep = now
		}
	case "executed":
		if isSaver(class) {
			t.Saved++
			t.Saving += now.Sub(t.since)
		}
	case "execution_success":
		t.Succeeded, t.End, t.Ends = t.Succeeded+1, now, append(t.Ends, now)
	}
}

// Seconds returns the time from the first submission to the end of the last prompt.
func (t *Timeline) Seconds() float64 { return t.End.Sub(t.Begin).Seconds() }

// SerialSeconds returns the time of the work that only ComfyUI's own process can do, such as saving images.
func (t *Timeline) SerialSeconds() float64 { return t.Seconds() - t.parallel.Seconds() }

// MaxGain returns the gain from halving all other work, by Amdahl's law.
func (t *Timeline) MaxGain() float64 {
	return t.Seconds() / (t.SerialSeconds() + t.parallel.Seconds()/2)
}

// Follow queues prompts at once and adds their events to t, until all have ended. It appends the events and the
// texts below the nodes to the file page.txt.
func (c *Server) Follow(ctx context.Context, t *Timeline, prompts []Graph) error {
	return c.FollowWithNext(ctx, t, prompts, nil)
}

// FollowWithNext is follow for a page that then announces the prompt of the next press of Run, unless that is nil.
func (c *Server) FollowWithNext(ctx context.Context, t *Timeline, prompts []Graph, next Graph) error {
	log, err := os.OpenFile(filepath.Join(c.base, "page.txt"), os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	// ComfyUI forgets a client's id when any of its connections closes, so one connection serves all prompts.
	if c.page == nil {
		if c.page, _, err = websocket.Dial(ctx, c.URL+"/ws?clientId=bench", &websocket.DialOptions{HTTPClient: c.Client}); err != nil {
			return err
		}
		c.page.SetReadLimit(16 << 20)
	}
	if t.Begin.IsZero() {
		t.Begin = time.Now()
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
		return c.Call(ctx, "/api/distorch/next", map[string]any{"prompt": next}, nil)
	})
	group.Go(func() error {
		for _, prompt := range prompts {
			if err := c.followPrompt(ctx, t, prompt, log); err != nil {
				return fmt.Errorf("%w\n%s", err, strings.Join(c.Tail(15), "\n"))
			}
		}
		return nil
	})
	return group.Wait()
}

func (c *Server) followPrompt(ctx context.Context, t *Timeline, prompt Graph, log io.Writer) error {
	ctx, cancel := context.WithTimeout(ctx, PromptTimeout)
	defer cancel()
	for before := t.Succeeded; t.Succeeded == before; {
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
			Data struct {
				Node   string
				Output struct{ Images []SavedFile }
			}
		}
		if err := json.Unmarshal(message, &event); err != nil {
			return fmt.Errorf("read ComfyUI's event %.200s: %w", message, err)
		}
		if event.Type == "execution_error" || event.Type == "execution_interrupted" {
			return fmt.Errorf("a prompt failed: %.1000s", message)
		}
		class := prompt.classOf(event.Data.Node)
		t.Add(now, event.Type, class)
		t.Files = append(t.Files, event.Data.Output.Images...)
		if event.Type != "progress_state" && event.Type != "status" {
			fmt.Fprintln(log, now.Format(time.StampMilli), event.Type, class)
		}
	}
	return nil
}

// skipEvents discards the page's events up to the first one of a type, so that Follow does not take them for those of
// its own prompts.
func (c *Server) skipEvents(ctx context.Context, lastType string) error {
	ctx, cancel := context.WithTimeout(ctx, comfyUIWithin)
	defer cancel()
	for c.page != nil {
		_, message, err := c.page.Read(ctx)
		if err != nil {
			return fmt.Errorf("wait for the event %s: %w", lastType, err)
		}
		var event struct{ Type string }
		if json.Unmarshal(message, &event) == nil && event.Type == lastType { // A binary event is no JSON.
			break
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
