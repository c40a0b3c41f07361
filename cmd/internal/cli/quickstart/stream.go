// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quickstart

import (
	"bytes"
	"context"
	"image"
	"image/color"
	"image/gif"
	"path/filepath"
	"strings"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/open"
	"github.com/distorch/distorch/cmd/internal/cli/stream"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/model/streamdemo"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	streamAgents    = 2
	streamName      = "demo"
	framesPerPrompt = 20
)

// playStream starts the agents and plays the streaming demo, in the dashboard or in the terminal.
func (s *localCluster) playStream(ctx context.Context, f quickstartFlags) error {
	for _, g := range pipelineAgents(f.agents, ampleMemory) {
		g.isa, g.threads = instructionSets()[0], 1
		if err := s.startAgent(ctx, g); err != nil {
			return err
		}
	}
	s.progress.Line("The model is a toy. A prompt is a colour (%s)\nand a direction (%s).",
		strings.Join(streamdemo.Colours(), ", "), strings.Join(streamdemo.Directions(), ", "))
	request := &pb.StartStreamRequest{
		Spec:   &pb.StreamSpec{Name: streamName, Model: streamdemo.ModelFile, MaxFps: stream.PlaybackFPS, Standby: f.agents > 1},
		Prompt: &pb.StreamPrompt{Text: streamdemo.Prompt},
	}
	if !f.open {
		return s.playTour(ctx, request, filepath.Join(f.out, "stream.gif"))
	}
	if _, err := cmdutil.Call(ctx, s.client, "", s.client.Streams.Start, request); err != nil {
		return err
	}
	go func() { // a stream without a viewer would stop before a slow user has opened the page
		events, err := s.client.Streams.Watch(ctx, &pb.WatchStreamRequest{Name: streamName})
		for err == nil {
			_, err = events.Recv()
		}
	}()
	return open.Serve(ctx, s.env, open.AsOperator(s.client), open.Options{View: "/streams/" + streamName})
}

// playTour plays four prompts and saves them as an animation. If the user can type, the stream then
// goes on until Ctrl-C.
func (s *localCluster) playTour(ctx context.Context, request *pb.StartStreamRequest, path string) error {
	file, err := cmdutil.ReserveFile(ctx, path, 1<<20, 0o666)
	if err != nil {
		return err
	}
	defer file.Abort()
	tour := []string{streamdemo.Prompt, "yellow down", "green left", "blue up"}
	length := uint64(len(tour) * framesPerPrompt)
	request.Record = true
	if output.IsTerminal(s.env.Stdin) && output.IsTerminal(s.env.Stderr) {
		s.progress.Line("Type a prompt and press Enter. Ctrl-C stops.")
	} else {
		request.Spec.Frames = length
	}
	var frames []*pb.StreamFrame
	prompts := make(chan string, len(tour))
	player := stream.Player{Env: s.env, Client: s.client, Format: output.Table, Prompts: prompts, OnFrame: func(f *pb.StreamFrame) error {
		if f.Index < length {
			frames = append(frames, f)
			if f.Index%framesPerPrompt == 0 {
				prompts <- tour[f.Index/framesPerPrompt]
			}
		}
		return nil
	}}
	if err := player.Start(ctx, request); err != nil || len(frames) == 0 {
		return err
	}
	animation, err := encodeGIF(frames)
	if err != nil {
		return err
	}
	if err := file.Commit(animation); err != nil {
		return err
	}
	return s.env.PrintLine(output.Table, nil, "animation: "+path)
}

// encodeGIF returns a looping animation. Its palette grows by each colour that is far from all earlier
// ones, which suits flat colours and keeps the file small.
func encodeGIF(frames []*pb.StreamFrame) ([]byte, error) {
	var palette color.Palette
	var animation gif.GIF
	for _, f := range frames {
		img := image.NewPaletted(image.Rect(0, 0, int(f.Width), int(f.Height)), nil)
		for i := range img.Pix {
			c := color.RGBA{R: f.Rgb[3*i], G: f.Rgb[3*i+1], B: f.Rgb[3*i+2], A: 255}
			if nearest, ok := palette.Convert(c).(color.RGBA); !ok || len(palette) < 256 && isDistinct(c, nearest) {
				palette = append(palette, c)
			}
			img.Pix[i] = uint8(palette.Index(c))
		}
		animation.Image, animation.Delay = append(animation.Image, img), append(animation.Delay, 100/stream.PlaybackFPS)
	}
	for _, img := range animation.Image {
		img.Palette = palette
	}
	animation.Config = image.Config{ColorModel: palette, Width: int(frames[0].Width), Height: int(frames[0].Height)}
	var b bytes.Buffer
	err := gif.EncodeAll(&b, &animation)
	return b.Bytes(), err
}

func isDistinct(c, d color.RGBA) bool {
	const minDistance = 20
	r, g, b := int(c.R)-int(d.R), int(c.G)-int(d.G), int(c.B)-int(d.B)
	return r*r+g*g+b*b > minDistance*minDistance
}
