// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stream

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"hash"
	"io"
	"slices"
	"strings"
	"sync"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/open"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/base/home"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Player watches one stream. It shows the progress on standard error, and prints a summary at the end.
type Player struct {
	Env     *cmdutil.Env
	Client  *cmdutil.Client
	Format  output.Format
	OnFrame func(*pb.StreamFrame) error // optional
	Prompts <-chan string               // optional; they apply until the user types a line

	video   *videoFile // nil: the terminal shows a preview
	display *display
	summary summary
	digest  hash.Hash
	next    uint64 // index of the next frame, unless it is lost
}

// Start starts a stream and plays it to its end. The end of ctx stops the stream, and is no error.
func (p *Player) Start(ctx context.Context, request *pb.StartStreamRequest) error {
	s, err := p.Client.Streams.Start(ctx, request) // no timeout, because a text encoder may have to load
	if err != nil {
		return cmdutil.FromRPC("", err)
	}
	name := s.Spec.GetName()
	err = p.play(ctx, &pb.WatchStreamRequest{Name: name, Record: request.Record}, p.Env.Stdin)
	if state := p.summary.State; state != "ended" && state != "failed" && !cmdutil.IsBrokenConnection(err) {
		_, stopErr := cmdutil.Call(context.WithoutCancel(ctx), p.Client, "stop stream", p.Client.Streams.Stop, &pb.StopStreamRequest{Name: name})
		if cmdutil.ExitCode(stopErr) != cmdutil.ExitNotFound {
			err = errors.Join(err, stopErr)
		}
	}
	return err
}

// play watches a stream, and sends each line of input as a prompt. Input may be nil.
func (p *Player) play(ctx context.Context, request *pb.WatchStreamRequest, input io.Reader) error {
	p.display, p.digest = newDisplay(p.Env.Stderr, output.IsTerminal(input)), sha256.New()
	watching, cancel := context.WithCancel(ctx)
	var prompts sync.WaitGroup
	prompts.Go(func() { p.sendPrompts(watching, request.Name, input) })
	err := p.receive(watching, request)
	cancel()
	prompts.Wait()
	p.display.close()
	if errors.Is(err, errReaderClosed) {
		err = nil
	}
	if p.summary.State == "failed" {
		err = fmt.Errorf("stream %s failed: %s", request.Name, output.Clean(p.summary.Error))
	}
	if err != nil && p.summary.Received == 0 {
		return err
	}
	if request.Record {
		p.summary.Digest = hex.EncodeToString(p.digest.Sum(nil))
	}
	w := p.Env.Stdout
	if p.video != nil && p.video.file == nil {
		w = p.Env.Stderr
	}
	return errors.Join(err, p.summary.write(w, p.Format))
}

// receive handles events until the stream or ctx ends.
func (p *Player) receive(ctx context.Context, request *pb.WatchStreamRequest) error {
	events, err := p.Client.Streams.Watch(ctx, request)
	for err == nil {
		var event *pb.StreamEvent
		event, err = events.Recv()
		if s := event.GetStatus(); s != nil {
			p.handleStatus(s)
		} else if f := event.GetFrame(); f != nil {
			if err := p.handleFrame(f, request.Record); err != nil {
				return err
			}
		}
	}
	if errors.Is(err, io.EOF) || ctx.Err() != nil {
		return nil
	}
	return cmdutil.FromRPC("", err)
}

func (p *Player) handleStatus(s *pb.StreamStatus) {
	before, now := p.summary.statusView, newStatusView(s)
	p.summary.statusView = now
	if len(now.Machines) > 0 && now.machines() != before.machines() {
		p.display.printLine("machines: " + now.machines())
	}
	for _, notice := range now.Notices {
		if !slices.Contains(before.Notices, notice) {
			p.display.printLine(notice)
		}
	}
	line := now.Name + " " + now.State
	if now.Frames > 0 {
		line += fmt.Sprintf(": frame %d, %s, %.60q", now.Frames, now.rate(), now.Prompt)
	}
	p.display.showStatus(line, now.State != before.State || now.Prompt != before.Prompt)
}

func (p *Player) handleFrame(f *pb.StreamFrame, isRecording bool) error {
	s := &p.summary
	if f.Width != s.Width || f.Height != s.Height || len(f.Rgb) == 0 || uint64(len(f.Rgb)) != 3*uint64(f.Width)*uint64(f.Height) {
		return fmt.Errorf("frame %d has %dx%d pixels in %d bytes, but the stream is %dx%d", f.Index, f.Width, f.Height, len(f.Rgb), s.Width, s.Height)
	}
	if isRecording && f.Index != p.next {
		return fmt.Errorf("the recording is incomplete: frame %d arrived instead of frame %d", f.Index, p.next)
	}
	if p.video == nil {
		p.display.showFrame(f)
	} else if err := p.video.write(f, s.PlaybackFPS); err != nil {
		return err
	}
	if s.Received > 0 {
		s.Lost += f.Index - p.next
	}
	s.Received, p.next = s.Received+1, f.Index+1
	p.digest.Write(f.Rgb)
	if p.OnFrame != nil {
		return p.OnFrame(f)
	}
	return nil
}

// sendPrompts runs until ctx ends. A refused prompt is reported, and the stream keeps its current one.
func (p *Player) sendPrompts(ctx context.Context, name string, input io.Reader) {
	typed, scripted := open.ReadLines(ctx, input), p.Prompts
	for {
		var text, path string
		select {
		case <-ctx.Done():
			return
		case text = <-scripted:
		case text = <-typed:
			scripted = nil
			p.display.eraseInput()
		}
		if text = strings.TrimSpace(text); text == "" {
			continue
		}
		if file, ok := strings.CutPrefix(text, "@"); ok {
			text, path = "", home.Expand(file)
		}
		if _, err := setPrompt(ctx, p.Client, name, text, path); err != nil && ctx.Err() == nil {
			p.display.printLine("the prompt is unchanged: " + cmdutil.OneLine(err))
		}
	}
}

func setPrompt(ctx context.Context, o *cmdutil.Client, name, text, path string) (*pb.StreamStatus, error) {
	prompt, err := readPrompt(text, path)
	if err != nil {
		return nil, err
	}
	s, err := o.Streams.SetPrompt(ctx, &pb.SetStreamPromptRequest{Name: name, Prompt: prompt})
	return s, cmdutil.FromRPC("", err)
}
