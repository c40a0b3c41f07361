// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"image/jpeg"
	"io"
	"mime"
	"mime/multipart"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/testing/protocmp"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/internal/streams"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// fakeStreams samples the frames that a test sends, and ends when the channel is closed.
type fakeStreams struct {
	frames  chan uint64
	request atomic.Pointer[pb.StartStreamRequest]
	prompt  atomic.Pointer[pb.StreamPrompt]
}

// configure makes a text that is a number fail with that gRPC code. The stream "far" is on another coordinator.
func (f *fakeStreams) configure(cfg *Config) {
	cfg.Streams = Streams{
		Open: func(_ context.Context, req *pb.StartStreamRequest) (streams.Sampler, error) {
			f.request.Store(req)
			return f, nil
		},
		EncodeText: func(_ context.Context, _, _, text string) (*pb.Tensor, error) {
			code, _ := strconv.Atoi(text)
			return &pb.Tensor{}, status.Error(codes.Code(code), "refused")
		},
		Peers: func(context.Context) map[string][]*pb.StreamStatus {
			return map[string][]*pb.StreamStatus{"den:7801": {{Spec: &pb.StreamSpec{Name: "far"}, Client: "all"}}}
		},
	}
}

func (f *fakeStreams) SetPrompt(p *pb.StreamPrompt) error { f.prompt.Store(p); return nil }
func (f *fakeStreams) Close()                             {}

func (f *fakeStreams) Status() *pb.StreamStatus {
	return &pb.StreamStatus{Spec: f.request.Load().Spec, State: "running", Machines: []*pb.StreamMachine{{Node: "a"}}}
}

func (f *fakeStreams) Run(ctx context.Context, onFrame func(*pb.StreamFrame), _ func()) error {
	for {
		select {
		case index, ok := <-f.frames:
			if !ok {
				return nil
			}
			onFrame(&pb.StreamFrame{Index: index, Width: 16, Height: 8, Rgb: make([]byte, 16*8*3)})
		case <-ctx.Done():
			return nil
		}
	}
}

func (r *rig) expectStreamAnswer(want int, token, method, path, body string) string {
	r.Helper()
	a := r.do(token, method, "/v1/streams"+path, []byte(body))
	if a.status != want {
		r.Errorf("%s %s %.80s as %s: %d, want %d: %s", method, path, body, token, a.status, want, a.body)
	}
	return string(a.body)
}

// streamAnswers gets the documented answers below /v1/streams.
func (r *rig) streamAnswers() {
	s := newRig(r.T, new(fakeStreams).configure, func(cfg *Config) {
		cfg.Clients.(clients)[identity.SecretHash("deploy")] = Client{Name: "deploy", Scopes: []coordinator.Scope{coordinator.ScopeDeploy}, Expires: time.Now().Add(time.Hour)}
	})
	s.api = r.api
	expect := s.expectStreamAnswer
	expect(403, "deploy", "POST", "", `{"prompt":"x"}`)
	expect(200, "all", "POST", "", `{"name":"a","prompt":"x"}`)
	for method, path := range map[string]string{"POST": "", "PUT": "/a/prompt"} {
		for want, code := range map[int]codes.Code{404: codes.NotFound, 429: codes.ResourceExhausted, 503: codes.Unavailable, 504: codes.DeadlineExceeded} {
			expect(want, "all", method, path, fmt.Sprintf(`{"prompt":"%d"}`, code))
		}
		expect(400, "all", method, path, `{"conditioning":"prompt.safetensors"}`)
		expect(409, "all", method, path, fmt.Sprintf(`{"conditioning":%q}`, digestOf(nil)))
		expect(413, "all", method, path, strings.Repeat(" ", maxJSONBody+1))
	}
	for token, want := range map[string]int{"all": 200, "operate": 200, "other": 403, "watch": 403} {
		expect(want, token, "PUT", "/a/prompt", `{"prompt":"x"}`)
	}
	for token, want := range map[string]int{"watch": 1, "run": 0} {
		if list := expect(200, token, "GET", "", ""); strings.Count(list, "headline") != want {
			r.Errorf("the list of %s: %s", token, list)
		}
	}
	expect(403, "other", "DELETE", "/a", "")
	expect(404, "all", "DELETE", "/b", "")
	expect(409, "all", "DELETE", "/far", "")
	expect(200, "operate", "DELETE", "/a", "")
	for _, suffix := range []string{"", "/events", "/mjpeg"} {
		expect(200, "watch", "GET", "/a"+suffix, "")
		expect(403, "run", "GET", "/a"+suffix, "")
		expect(404, "watch", "GET", "/b"+suffix, "")
		expect(409, "watch", "GET", "/far"+suffix, "")
	}
	for {
		viewer, err := s.server.streams.Watch(r.Context(), "", "a", false)
		if err != nil {
			break
		}
		r.Cleanup(viewer.Close)
	}
	expect(429, "watch", "GET", "/a/events", "")
	expect(429, "watch", "GET", "/a/mjpeg", "")
}

func TestStreamRequestReachesTheSampler(t *testing.T) {
	f := &fakeStreams{}
	r := newRig(t, f.configure)
	upload := func(name string, shape ...int64) string {
		blob := pack(t, nil, input{name, tensor.BF16, shape})
		r.do("all", "PUT", "/v1/blobs/"+digestOf(blob), blob)
		return digestOf(blob)
	}
	const spec = `"name":"a","model":"m","deployment":"d","decoder":"t","causal":true,"text_encoder":"e","width":1,"height":2,"frames":3,"chunk":4,"sink":0,
		"window":5,"sigmas":[1,0],"cfg":1,"seed":6,"dtype":"f32","loras":[{"name":"l","strength":0.5}],"step_pipeline":true,"replay":"quick","standby":true,"max_fps":7`
	latent := upload("latent_tensor", 1, 16, 1, 2, 2)
	body := fmt.Sprintf(`{%s,"prompt":"label","conditioning":%q,"initial_latent":%q}`, spec, upload("context", 1, 2, 4), latent)
	want := &pb.StreamSpec{}
	if err := errors.Join(r.api.validate("/components/schemas/StreamRequest", []byte(body)), protojson.Unmarshal([]byte("{"+spec+"}"), want)); err != nil {
		t.Fatal(err)
	}
	r.expectStreamAnswer(200, "all", "POST", "", body)
	got := f.request.Load()
	if d := cmp.Diff(want, got.Spec, protocmp.Transform()); d != "" || len(got.InitialLatent.Data) != 4*64 || len(f.prompt.Load().Context.Data) != 4*8 {
		t.Errorf("%v\n%s", got, d)
	}
	r.expectStreamAnswer(200, "all", "PUT", "/a/prompt", fmt.Sprintf(`{"conditioning":%q}`, upload("context", 1, 3, 4)))
	r.expectStreamAnswer(400, "all", "PUT", "/a/prompt", fmt.Sprintf(`{"conditioning":%q}`, latent))
	if p := f.prompt.Load(); len(p.Context.Data) != 4*12 {
		t.Errorf("the sampler has %v", p)
	}
}

// readMJPEG returns the numbers of a response's frames.
func readMJPEG(res *http.Response) (numbers string, err error) {
	defer res.Body.Close()
	_, params, _ := mime.ParseMediaType(res.Header.Get("Content-Type"))
	for parts := multipart.NewReader(res.Body, params["boundary"]); ; {
		part, err := parts.NextPart()
		if err != nil {
			return numbers, err
		}
		if _, err := jpeg.Decode(part); err != nil {
			return numbers, err
		}
		numbers += part.Header.Get("Distorch-Frame")
	}
}

func TestStreamReachesHundredPlayersAndThePage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &fakeStreams{frames: make(chan uint64)}
		r := newVirtualRig(t, f.configure)
		r.expectStreamAnswer(200, "all", "POST", "", `{"name":"a","model":"stream-demo"}`)
		withPassword := func(path, password string) *http.Request {
			req := r.request(t.Context(), "", "GET", "/v1/streams/a"+path, nil)
			req.SetBasicAuth("player", password)
			return req
		}
		if a := r.send(withPassword("/mjpeg", "wrong")); a.status != 401 || a.header.Get("WWW-Authenticate") == "" || r.send(withPassword("", "watch")).status != 401 {
			t.Errorf("basic authentication must check the token, and work only for MJPEG: %v", a)
		}
		var players sync.WaitGroup
		for range 100 {
			res := must(r.client.Do(withPassword("/mjpeg", "watch")))
			players.Go(func() {
				if numbers, err := readMJPEG(res); numbers != "012" || !errors.Is(err, io.EOF) {
					t.Errorf("a player got the frames %q and %v", numbers, err)
				}
			})
		}
		page := must(r.client.Do(r.request(t.Context(), "watch", "GET", "/v1/streams/a/events", nil)))
		defer page.Body.Close()
		for i := range uint64(3) {
			time.Sleep(2 * r.server.limits.Stall) // a pause must not disconnect viewers
			f.frames <- i
		}
		close(f.frames)
		players.Wait()
		events := must(io.ReadAll(page.Body))
		for event := range strings.SplitSeq(strings.TrimSpace(string(events)), "\n\n") {
			name, data, _ := strings.Cut(event, "\ndata: ")
			schema := map[string]string{"event: status": "Stream", "event: frame": "StreamFrame"}[name]
			if err := r.api.validate("/components/schemas/"+schema, []byte(data)); err != nil {
				t.Fatal(err)
			}
		}
		if bytes.Count(events, []byte("event: frame")) != 3 || !bytes.Contains(events, []byte(`"viewers":101`)) || !bytes.Contains(events, []byte(`"state":"ended"`)) {
			t.Errorf("the page got %s", events)
		}
	})
}

func TestStreamViewerEndsWithItsToken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newVirtualRig(t, new(fakeStreams).configure)
		time.Sleep(time.Hour - 5*time.Second)
		r.expectStreamAnswer(200, "all", "POST", "", `{"name":"a","prompt":"x"}`)
		if events := r.expectStreamAnswer(200, "watch", "GET", "/a/events", ""); strings.Count(events, "event:") > 6 {
			t.Errorf("events after the token expired: %s", events)
		}
	})
}
