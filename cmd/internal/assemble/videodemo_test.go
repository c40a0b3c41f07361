// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"math"
	"math/cmplx"
	"testing"

	"github.com/distorch/distorch/model/streamdemo"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// disc describes the bright pixels of a frame of the demo.
type disc struct {
	x, y   complex128 // circular means, because the disc wraps
	area   int
	colour [3]bool // channels that are bright
}

func findDisc(rgb string) (d disc) {
	const side = streamdemo.Side
	var sums [3]int
	for i := range side * side {
		if p := rgb[3*i:]; max(p[0], p[1], p[2]) > 128 {
			d.x += cmplx.Rect(1, 2*math.Pi*float64(i%side)/side)
			d.y += cmplx.Rect(1, 2*math.Pi*float64(i/side)/side)
			d.area++
			for c := range sums {
				sums[c] += int(p[c])
			}
		}
	}
	for c, sum := range sums {
		d.colour[c] = sum > 165*d.area
	}
	return d
}

var demoPrompts = []struct {
	text     string
	colour   [3]bool
	velocity complex128 // pixels per frame
}{
	{"red left", [3]bool{true, false, false}, -2},
	{"blue down", [3]bool{false, false, true}, 2i},
	{"green right", [3]bool{false, true, false}, 2},
	{"yellow up", [3]bool{true, true, false}, -2i},
}

// checkDisc fails unless the frames obey demoPrompts[prompt].
func checkDisc(t *testing.T, frames []string, prompt int, tolerance float64) {
	t.Helper()
	want := demoPrompts[prompt]
	var moved complex128
	for i, frame := range frames {
		d, before := findDisc(frame), findDisc(frames[max(i-1, 0)])
		if d.colour != want.colour || d.area < 280 || d.area > 480 {
			t.Fatalf("%s, frame %d: %+v, want about 380 pixels in %v", want.text, i, d, want.colour)
		}
		moved += complex(cmplx.Phase(d.x/before.x), cmplx.Phase(d.y/before.y)) * streamdemo.Side / (2 * math.Pi)
	}
	if got := moved / complex(float64(len(frames)-1), 0); cmplx.Abs(got-want.velocity) > tolerance {
		t.Errorf("%s: the disc moves by %.2f pixels per frame, want %v", want.text, got, want.velocity)
	}
}

func TestDemoObeysItsPrompt(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newVideoRig(t, "a")
		checkDisc(t, r.record(&pb.StreamSpec{Frames: 241, StepPipeline: true}).frames, 0, 1) // long enough to average its wobble
		v := r.watch(r.start(&pb.StreamSpec{MaxFps: 16}, nil))
		for i, p := range demoPrompts {
			if i > 0 {
				request := &pb.SetStreamPromptRequest{Name: v.status.Spec.Name, Prompt: &pb.StreamPrompt{Text: p.text}}
				if _, err := pb.NewStreamsClient(r.conn).SetPrompt(t.Context(), request); err != nil {
					t.Fatal(err)
				}
				v.readUntil(func() bool { return v.status.Prompt == p.text })
			}
			first := int(v.status.PromptFrame)
			v.readUntil(func() bool { return len(v.frames) >= first+12 })
			checkDisc(t, v.frames[first:first+4], i, 1)
			checkDisc(t, v.frames[first:], i, 0.5)
		}
		r.stop(v.status)
	})
}
