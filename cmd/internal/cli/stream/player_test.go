// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stream

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/client"
	"github.com/distorch/distorch/cmd/internal/output"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// cannedStream answers Watch with fixed events.
type cannedStream struct {
	pb.StreamsClient
	grpc.ClientStream
	events []*pb.StreamEvent
}

func (c *cannedStream) Watch(context.Context, *pb.WatchStreamRequest, ...grpc.CallOption) (pb.Streams_WatchClient, error) {
	return c, nil
}

func (c *cannedStream) Recv() (e *pb.StreamEvent, err error) {
	if len(c.events) == 0 {
		return nil, io.EOF
	}
	e, c.events = c.events[0], c.events[1:]
	return e, nil
}

func TestPlayer(t *testing.T) {
	red := bytes.Repeat([]byte{255, 0, 0}, 4)
	frame := func(index uint64, rgb []byte) *pb.StreamEvent {
		return &pb.StreamEvent{Event: &pb.StreamEvent_Frame{Frame: &pb.StreamFrame{Index: index, Width: 2, Height: 2, Rgb: rgb}}}
	}
	status := func(s *pb.StreamStatus) *pb.StreamEvent {
		s.Spec, s.PlaybackFps = &pb.StreamSpec{Width: 2, Height: 2}, 16
		return &pb.StreamEvent{Event: &pb.StreamEvent_Status{Status: s}}
	}
	changed := uint64(9)
	for _, tc := range []struct {
		last          *pb.StreamEvent
		record, fails bool
		frames        int
		want          string
	}{
		{frame(1, red), true, false, 2, fmt.Sprintf("digest %x", sha256.Sum256(bytes.Repeat(red, 2)))},
		{frame(4, red), false, false, 2, "received, 3 lost"},
		{frame(4, red), true, true, 1, "recording is incomplete"},
		{frame(1, red[:5]), true, true, 1, "in 5 bytes"},
		{status(&pb.StreamStatus{State: "failed", Error: "no node"}), true, true, 1, "failed: no node"},
		{status(&pb.StreamStatus{Notices: []string{"a notice", "another"}}), true, false, 1, "a notice"},
		{status(&pb.StreamStatus{ChangedFromFrame: &changed}), true, false, 1, "from frame 9 on"},
		{status(&pb.StreamStatus{Fps: 8}), true, false, 1, "8.0 fps, 0.50 x real time"},
	} {
		var stdout, stderr strings.Builder
		events := []*pb.StreamEvent{status(&pb.StreamStatus{Notices: []string{"a notice"}}), frame(0, red), tc.last}
		p := &Player{
			Env: &cmdutil.Env{Stdout: &stdout, Stderr: &stderr}, Format: output.Table,
			Client: &cmdutil.Client{Conn: &client.Conn{Streams: &cannedStream{events: events}}},
		}
		err := p.withVideo("-", func() error { return p.play(t.Context(), &pb.WatchStreamRequest{Record: tc.record}, nil) })
		if got := fmt.Sprint(stderr.String(), err); (err != nil) != tc.fails || strings.Count(got, tc.want) != 1 {
			t.Errorf("want %q once, and failure %v; got %s", tc.want, tc.fails, got)
		}
		// Red is 81, 90, 240 in BT.601.
		want := "YUV4MPEG2 W2 H2 F16:1 Ip A1:1 C420jpeg XCOLORRANGE=LIMITED\n" + strings.Repeat("FRAME\n\x51\x51\x51\x51\x5a\xf0", tc.frames)
		if stdout.String() != want {
			t.Errorf("%s: the video is %q, want %q", tc.want, stdout.String(), want)
		}
	}
}

func TestPreviewFitsTheTerminal(t *testing.T) {
	f := &pb.StreamFrame{Width: 832, Height: 480, Rgb: make([]byte, 3*832*480)}
	for _, size := range [][2]int{{79, 18}, {7, 50}, {200, 2}} {
		lines := renderPreview(f, size[0], size[1])
		if len(lines) == 0 || len(lines) > size[1] || strings.Count(lines[0], "▀") > size[0] {
			t.Errorf("%v: the preview is empty or too large", size)
		}
	}
}
