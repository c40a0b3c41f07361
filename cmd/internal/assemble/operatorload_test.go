// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	mainDeployment  = "main"
	forwardInterval = 2300 * time.Millisecond
	promptInterval  = 3100 * time.Millisecond
)

var dayDims = map[string]int64{"width": 16, "height": 16, "text_tokens": 4, "batch": 1}

// dayLoad sends forwards and prompts in the background. It is safe for concurrent use.
type dayLoad struct {
	t       *testing.T
	cancel  context.CancelFunc
	clients sync.WaitGroup
	runs    atomic.Int64

	mu       sync.Mutex
	accepted []string // ids of prompts
	output   string   // of the first forward
	// A request may fail only if it overlaps an outage. Each counter is odd during an outage, and grows at its
	// start and its end.
	coordinatorOutages, nodeOutages int
}

func newDayLoad(t *testing.T) *dayLoad { return &dayLoad{t: t} }

func (l *dayLoad) start(conn *grpc.ClientConn) {
	ctx, cancel := context.WithCancel(testContext(l.t))
	l.cancel = cancel
	l.t.Cleanup(l.stop)
	l.clients.Go(func() {
		for backoff.Sleep(ctx, forwardInterval) {
			coordinator, nodes := l.outages()
			err := l.forward(ctx, conn, mainDeployment)
			if c, n := l.outages(); err != nil && ctx.Err() == nil && c == coordinator && n == nodes && (c|n)%2 == 0 {
				l.t.Errorf("a forward has failed although a node was usable: %v", err)
			}
		}
	})
	l.clients.Go(func() {
		for number := 0; backoff.Sleep(ctx, promptInterval); number++ {
			l.submit(context.WithoutCancel(ctx), number)
		}
	})
}

func (l *dayLoad) stop() {
	l.cancel()
	l.clients.Wait()
}

func (l *dayLoad) outages() (coordinator, nodes int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.coordinatorOutages, l.nodeOutages
}

// interrupt calls do, during which the coordinator may be unreachable.
func (l *dayLoad) interrupt(do func()) {
	count := func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.coordinatorOutages++
	}
	count()
	do()
	count()
}

// setPlaceable records whether a node can take the deployment.
func (l *dayLoad) setPlaceable(isPlaceable bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if isOutage := l.nodeOutages%2 == 1; isOutage == isPlaceable {
		l.nodeOutages++
	}
}

func (l *dayLoad) takeAccepted() (ids []string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	ids, l.accepted = l.accepted, nil
	return ids
}

// forward runs one forward, whose output must be bit-identical all day.
func (l *dayLoad) forward(ctx context.Context, conn *grpc.ClientConn, deployment string) error {
	ctx, cancel := context.WithTimeout(ctx, settleTimeout)
	defer cancel()
	endpoint := pb.NewEndpointClient(conn)
	name := fmt.Sprint("run", l.runs.Add(1)) // A run without a name fails instead of waiting for a new plan.
	run, err := endpoint.BeginRun(ctx, &pb.BeginRunRequest{Deployment: deployment, Name: name, Dims: dayDims})
	if err != nil {
		return fmt.Errorf("begin a run: %w", err)
	}
	defer endpoint.EndRun(ctx, &pb.EndRunRequest{Run: run.GetRun()})
	conditioning, err := endpoint.PutConditioning(ctx, &pb.PutConditioningRequest{
		Run: run.GetRun(), Tensors: toWire(randomTensor("context", 2, 1, 4, dayImage.Context), randomTensor("y", 3, 1, dayImage.Vector)),
	})
	if err != nil {
		return fmt.Errorf("send the conditioning: %w", err)
	}
	answer, err := endpoint.Forward(ctx, &pb.ForwardRequest{
		Run: run.GetRun(), Conditioning: conditioning.GetDigest(),
		Tensors: toWire(randomTensor("x", 1, 1, 16, 2, 2), safetensors.FromFloat32s("timestep", tensor.Shape{1}, []float32{0.5})),
	})
	if err != nil {
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if output := string(answer.GetOut().GetData()); l.output == "" {
		l.output = output
	} else if output != l.output {
		l.t.Error("a forward has another output than earlier")
	}
	return nil
}

func toWire(tensors ...safetensors.Data) (out []*pb.Tensor) {
	for _, t := range tensors {
		out = append(out, &pb.Tensor{Name: t.Name, Dtype: "F32", Shape: t.Shape, Data: t.Bytes})
	}
	return out
}

// submit queues a valid prompt. Every second one needs the worker's connection to the cluster.
func (l *dayLoad) submit(ctx context.Context, number int) {
	source := fmt.Sprintf(`{"class_type": "EmptyImage", "inputs": {"width": 8, "height": 8, "batch_size": 1, "color": %d}}`, number)
	if number%2 == 1 {
		source = fmt.Sprintf(`{"class_type": %q, "inputs": {"seed": %d}}`, packSampler, number)
	}
	before, _ := l.outages()
	code, body := callComfyAPI(ctx, http.MethodPost, "/prompt", `{"prompt": {"1": `+source+`, "9": {"class_type": "SaveImage", "inputs": {"images": ["1", 0], "filename_prefix": "day"}}}}`)
	var answer struct {
		ID string `json:"prompt_id"`
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	switch isOutage := before%2 == 1 || before != l.coordinatorOutages; {
	case code == http.StatusOK && json.Unmarshal(body, &answer) == nil:
		l.accepted = append(l.accepted, answer.ID)
	case !isOutage || code != 0 && code != http.StatusServiceUnavailable:
		l.t.Errorf("a valid prompt is refused: %d %s", code, body)
	}
}

// callComfyAPI calls the coordinator's ComfyUI API. Without an answer it returns 0 and the error's text.
func callComfyAPI(ctx context.Context, method, path, body string) (code int, answer []byte) {
	request, _ := http.NewRequestWithContext(ctx, method, "http://"+dayComfyAPI+path, strings.NewReader(body))
	return roundTrip(&http.Transport{}, request)
}

func roundTrip(transport *http.Transport, request *http.Request) (code int, answer []byte) {
	transport.DialContext, transport.DisableKeepAlives = network.Dialer{}.DialContext, true
	response, err := transport.RoundTrip(request)
	if err == nil {
		defer response.Body.Close()
		answer, err = io.ReadAll(response.Body)
	}
	if err != nil {
		return 0, []byte(err.Error())
	}
	return response.StatusCode, answer
}
