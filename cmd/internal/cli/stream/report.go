// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stream

import (
	"fmt"
	"io"
	"strings"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

type machineView struct {
	Node  string   `json:"name"`
	Roles []string `json:"roles"`
}

// statusView is a pb.StreamStatus as the commands print it.
type statusView struct {
	Name              string        `json:"name"`
	State             string        `json:"state"`
	Error             string        `json:"error,omitempty"`
	Model             string        `json:"model"`
	Width             uint32        `json:"width"`
	Height            uint32        `json:"height"`
	Prompt            string        `json:"prompt"`
	Frames            uint64        `json:"frames"`
	FPS               float64       `json:"fps"`
	PlaybackFPS       float64       `json:"playback_fps"`
	ForecastFPS       float64       `json:"forecast_fps"`
	FirstFrameSeconds float64       `json:"first_frame_seconds"`
	Viewers           uint32        `json:"viewers"`
	Machines          []machineView `json:"machines"`
	Recoveries        uint32        `json:"recoveries"`
	ChangedFromFrame  *uint64       `json:"changed_from_frame,omitempty"`
	Notices           []string      `json:"notices,omitempty"`
}

func newStatusView(s *pb.StreamStatus) statusView {
	return statusView{
		Name: s.Spec.GetName(), State: s.State, Error: s.Error, Model: s.Spec.GetModel(), Width: s.Spec.GetWidth(), Height: s.Spec.GetHeight(),
		Prompt: s.Prompt, Frames: s.Frames, FPS: s.Fps, PlaybackFPS: s.PlaybackFps, ForecastFPS: s.ForecastFps, FirstFrameSeconds: s.FirstFrameSeconds,
		Viewers: s.Viewers, Recoveries: s.Recoveries, ChangedFromFrame: s.ChangedFromFrame, Notices: s.Notices,
		Machines: cmdutil.Map(s.Machines, func(m *pb.StreamMachine) machineView { return machineView{m.Node, m.Roles} }),
	}
}

func (v statusView) machines() string {
	return strings.Join(cmdutil.Map(v.Machines, func(m machineView) string { return m.Node + " (" + strings.Join(m.Roles, ", ") + ")" }), ", ")
}

func (v statusView) rate() string {
	return fmt.Sprintf("%.1f fps, %.2f x real time", v.FPS, v.FPS/max(v.PlaybackFPS, 1))
}

// summary describes a stream and the part of it that one viewer received.
type summary struct {
	statusView
	Received uint64 `json:"received_frames"`
	Lost     uint64 `json:"lost_frames"`
	Digest   string `json:"digest,omitempty"` // SHA-256 of the RGB bytes of all frames; only of a recording
}

func (s summary) write(w io.Writer, format output.Format) error {
	if format != output.Table {
		return output.Write(w, format, s)
	}
	p := &cmdutil.Printer{W: w}
	p.Line("stream %s: %d frames of %dx%d received, %d lost", s.Name, s.Received, s.Width, s.Height, s.Lost)
	if s.Received == 0 {
		return p.Err
	}
	p.Line("%s; first frame after %s", s.rate(), output.Seconds(s.FirstFrameSeconds))
	if s.Recoveries > 0 {
		p.Line("recoveries: %d", s.Recoveries)
	}
	if s.ChangedFromFrame != nil {
		p.Line("from frame %d on, the video differs from an undisturbed stream", *s.ChangedFromFrame)
	}
	if s.Digest != "" {
		p.Line("digest %s", s.Digest)
	}
	return p.Err
}
