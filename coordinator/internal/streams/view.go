// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streams

import (
	"fmt"

	"github.com/distorch/distorch/coordinator/internal/streamer"
	"github.com/distorch/distorch/model/streamdemo"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// realTimeTolerance keeps a stream that is limited to the playback rate from alternating between verdicts.
const realTimeTolerance = 0.05

// View is the schema Stream of openapi.yaml.
type View struct {
	Name              string        `json:"name"`
	Model             string        `json:"model"`
	Width             uint32        `json:"width"`
	Height            uint32        `json:"height"`
	ChunkFrames       int           `json:"chunk_frames"`
	State             string        `json:"state"`
	Headline          string        `json:"headline"`
	Error             string        `json:"error,omitempty"`
	Client            string        `json:"client"`
	Prompt            string        `json:"prompt"`
	PromptFrame       uint64        `json:"prompt_frame"`
	Vocabulary        []wordChoice  `json:"vocabulary,omitempty"`
	Frames            uint64        `json:"frames"`
	FPS               float64       `json:"fps"`
	PlaybackFPS       float64       `json:"playback_fps"`
	MaxFPS            float32       `json:"max_fps,omitempty"`
	ForecastFPS       float64       `json:"forecast_fps,omitempty"`
	IsRealTime        bool          `json:"real_time"`
	FirstFrameSeconds float64       `json:"first_frame_seconds,omitempty"`
	Viewers           uint32        `json:"viewers"`
	Machines          []machineView `json:"machines"`
	Recoveries        uint32        `json:"recoveries"`
	ChangedFromFrame  *uint64       `json:"changed_from_frame,omitempty"`
	Notices           []string      `json:"notices"`
}

type wordChoice struct {
	Label string   `json:"label"`
	Words []string `json:"words"`
}

type machineView struct {
	Name  string   `json:"name"`
	Roles []string `json:"roles"`
	Busy  float64  `json:"busy"`
}

// NewView converts a status.
func NewView(s *pb.StreamStatus) View {
	spec := s.GetSpec()
	v := View{
		Name: spec.GetName(), Model: spec.GetModel(), Width: spec.GetWidth(), Height: spec.GetHeight(), MaxFPS: spec.GetMaxFps(),
		State: s.State, Error: s.Error, Client: s.Client, Prompt: s.Prompt, PromptFrame: s.PromptFrame, Frames: s.Frames,
		FPS: s.Fps, PlaybackFPS: s.PlaybackFps, ForecastFPS: s.ForecastFps, FirstFrameSeconds: s.FirstFrameSeconds,
		IsRealTime: s.Fps > (1-realTimeTolerance)*s.PlaybackFps, ChunkFrames: chunkFrames(spec),
		Viewers: s.Viewers, Recoveries: s.Recoveries, ChangedFromFrame: s.ChangedFromFrame,
		Machines: []machineView{}, Notices: append([]string{}, s.Notices...),
	}
	for _, m := range s.Machines {
		v.Machines = append(v.Machines, machineView{Name: m.Node, Roles: append([]string{}, m.Roles...), Busy: m.Busy})
	}
	if streamdemo.IsModel(v.Model) {
		v.Vocabulary = []wordChoice{{"Colour", streamdemo.Colours()}, {"Direction", streamdemo.Directions()}}
	}
	v.Headline = v.headline()
	return v
}

func (v View) headline() string {
	switch {
	case v.State == streamer.Loading:
		return "The machines are loading the model and its decoder."
	case v.State == streamer.Recovering:
		return "The video pauses until its cache is rebuilt."
	case v.State != streamer.Running:
		return fmt.Sprintf("The stream %s at frame %d.", v.State, v.Frames)
	case v.FPS == 0:
		return "The first frames are being made."
	case v.IsRealTime:
		return "The video is made in real time."
	case v.MaxFPS > 0 && v.FPS > (1-realTimeTolerance)*float64(v.MaxFPS):
		return fmt.Sprintf("The video is slower than real time, because its max_fps is %v.", v.MaxFPS)
	}
	return fmt.Sprintf("The video is slower than real time: each second of it takes %.1f s.", v.PlaybackFPS/v.FPS)
}
