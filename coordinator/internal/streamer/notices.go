// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streamer

import (
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/streamdemo"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// describeSettings returns notices that name the decoder, and the settings that are trained, untrained or assumed.
// given is the spec without its defaults.
func (c *Config) describeSettings(given *pb.StreamSpec) []string {
	if c.model.IsDemo {
		return c.describeDemoSettings()
	}
	s, t := c.Spec, c.model.Trained
	var trained, untrained, assumed, flags []string
	add := func(name, format string, used, published any, isPublished, isGiven bool) {
		value, want := fmt.Sprintf(format, used), fmt.Sprintf(format, published)
		switch {
		case isPublished && value == want:
			trained = append(trained, name+" "+value)
		case isPublished:
			untrained = append(untrained, name+" "+value+" instead of "+want)
		case !isGiven:
			assumed, flags = append(assumed, name+" "+value), append(flags, "--"+name)
		}
	}
	add("chunk", "%d", s.Chunk, t.Chunk, t.Chunk > 0, given.Chunk > 0)
	add("sink", "%d", s.GetSink(), t.Sink, t.Window > 0, given.Sink != nil)
	add("window", "%d", s.Window, t.Window, t.Window > 0, given.Window > 0)
	add("sigmas", "%.3g", s.Sigmas, t.Sigmas, t.Sigmas != nil, len(given.Sigmas) > 0)
	notices := []string{"decoder: " + s.Decoder}
	if len(trained) > 0 {
		notices = append(notices, fmt.Sprintf("settings of %s, chosen by the file's name: %s", t.Title, strings.Join(trained, ", ")))
	}
	if len(untrained) > 0 {
		notices = append(notices, fmt.Sprintf("these settings differ from those of %s: %s", t.Title, strings.Join(untrained, ", ")))
	}
	if len(assumed) > 0 {
		notices = append(notices, fmt.Sprintf("assuming %s; if %s was trained with other values, set %s", strings.Join(assumed, ", "), s.Model, strings.Join(flags, ", ")))
	}
	return notices
}

// describeDemoSettings warns of settings that the demo was not trained for.
func (c *Config) describeDemoSettings() []string {
	s := c.Spec
	isTrained := s.Width == streamdemo.Side && s.Height == streamdemo.Side && s.Chunk == streamdemo.Chunk &&
		s.GetSink() == streamdemo.Sink && s.Window == streamdemo.Window && slices.Equal(s.Sigmas, streamdemo.Sigmas())
	if isTrained {
		return nil
	}
	return []string{fmt.Sprintf("the demo was trained only for %dx%[1]d pixels, chunk %d, sink %d, window %d and the sigmas %v, so expect no clean disc",
		streamdemo.Side, streamdemo.Chunk, streamdemo.Sink, streamdemo.Window, streamdemo.Sigmas())}
}
