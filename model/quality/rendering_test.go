// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quality

import (
	"bytes"
	"math/rand/v2"
	"strings"
	"testing"
	"time"
)

// changedPair returns a grey frame, and a copy whose lower right square of a given side is brighter.
func changedPair(side int, by byte) FramePair {
	const size = 260 // not a multiple of a region
	grey := func() Frame { return Frame{size, size, bytes.Repeat([]byte{100}, 3*size*size)} }
	pair := FramePair{Exact: grey(), Method: grey()}
	for i := range pair.Method.Pixels {
		if min(i%size, i/size%size) >= size-side {
			pair.Method.Pixels[i] += by
		}
	}
	return pair
}

func judgeFrames(t *testing.T, r Rendering, pairs ...FramePair) (Report, FramePair) {
	t.Helper()
	r.Frames = len(pairs)
	m, worst, err := MeasureRendering("flux", r, len(pairs), func(i int) (FramePair, error) {
		pairs[i].Number = i + 1
		return pairs[i], nil
	})
	if err != nil {
		t.Fatal(err)
	}
	data, err := m.Encode()
	if err == nil {
		*m, err = Decode(data)
	}
	if err != nil {
		t.Fatal(err)
	}
	return Judge("id", time.Time{}, *m), worst
}

func TestVisibility(t *testing.T) {
	for _, tc := range []struct {
		pair FramePair
		want Visibility
		text string
	}{
		{changedPair(0, 0), NotVisible, "every pixel equals the exact output"},
		{changedPair(260, 2), NotVisible, "the difference is not visible (PSNR 42.1 dB)"},
		{changedPair(260, 3), SlightlyVisible, "the difference is slightly visible (PSNR 38.6 dB)"},
		{changedPair(260, 9), ClearlyVisible, "the difference is clearly visible (PSNR 29.0 dB)"},
		{changedPair(20, 30), ClearlyVisible, "the difference is clearly visible (PSNR 40.9 dB, worst region 18.6 dB)"},
	} {
		r, _ := judgeFrames(t, Rendering{StateBits: 3, ExactSeconds: 3, MethodSeconds: 2}, tc.pair)
		if want := "With 3 state bits, " + tc.text + ". Sampling was 1.50 times as fast."; r.Visibility != tc.want || r.Headline != want {
			t.Errorf("%s %q, want %s %q", r.Visibility, r.Headline, tc.want, want)
		}
	}
}

func TestWorstFrameDecides(t *testing.T) {
	// The second frame has the smaller relative L2, but the more visible difference.
	r, worst := judgeFrames(t, Rendering{ParallelSteps: true, ExactSeconds: 1, MethodSeconds: 2}, changedPair(260, 3), changedPair(20, 30), changedPair(0, 0))
	if r.Worst != 1 || worst.Number != 2 || !strings.Contains(r.Headline, "clearly visible (frame 2: ") || !strings.HasSuffix(r.Headline, "2.00 times as slow.") {
		t.Errorf("point %d, frame %d: %s", r.Worst, worst.Number, r.Headline)
	}
	if d := NewFrame(worst.Difference().Image()).Pixels; d[0] != 0 || d[len(d)-1] != 30*DifferenceGain {
		t.Errorf("the difference goes from %d to %d", d[0], d[len(d)-1])
	}
}

func TestPreviewsOfNoiseFit(t *testing.T) {
	noise := Frame{700, 500, make([]byte, 3*700*500)}
	rand.NewChaCha8([32]byte{}).Read(noise.Pixels)
	p, err := newPreviews(FramePair{Exact: noise, Method: noise})
	if err != nil || p.validate() != nil {
		t.Fatalf("the previews are invalid: %v", err)
	}
	if p.Method = []byte("<svg/>"); p.validate() == nil {
		t.Error("a preview that is no JPEG is accepted")
	}
}
