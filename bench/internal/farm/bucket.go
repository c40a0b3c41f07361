// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/farm/blobstore"
	"github.com/distorch/distorch/internal/testing/cluster"
	"github.com/distorch/distorch/internal/testing/comfyworker"
)

// firstResult is the name of the first image that comfyGraph saves.
const firstResult = "bench_00001_.png"

func resultName(n int) string { return fmt.Sprintf("bench_%05d_.png", n) }

// seededGraph returns comfyGraph with a seed and one step.
func seededGraph(seed int) string {
	return strings.NewReplacer("SEED", fmt.Sprint(seed), "STEPS", "1").Replace(comfyGraph)
}

// bucketBench is a coordinator whose results are in a bucket. The content of a result is its prompt's seed.
type bucketBench struct {
	*queueBench
	worker  *comfyworker.Worker
	bucket  blobstore.S3Config
	results int // at the first restart
	seed    int // of the last prompt

	// One element for each restart.
	firstRead []time.Duration // from SIGKILL until an old result is downloaded
	resident  []float64       // bytes, once a new result is stored
}

// MeasureBucket restarts coordinators with one, few and many results in turn.
func MeasureBucket(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	counts := []int{1, 10_000, 100_000}
	if o.Small {
		counts = []int{1, 100, 1000}
	}
	var all []*bucketBench
	var sides []harness.Side
	for _, results := range counts {
		b, startErr := startBucketBench(ctx, o)
		if startErr != nil {
			return startErr
		}
		defer func() { err = errors.Join(err, b.stop()) }()
		if err := b.fillBucket(ctx, results); err != nil {
			return fmt.Errorf("store %d results: %w", results, err)
		}
		all, sides = append(all, b), append(sides, b.serveAgain)
	}
	times, err := harness.Alternate(ctx, o.Rounds, sides...)
	if err != nil {
		return err
	}
	few, many := all[1], all[2]
	bytesPerResult := func(b *bucketBench) float64 {
		return (harness.Median(b.resident[1:]) - harness.Median(all[0].resident[1:])) / float64(b.results)
	}
	atMost := harness.Target{Want: 1.5, IsMax: true}
	r.Figure("seconds to serve an old result after SIGKILL", harness.Median(many.firstRead[1:]).Seconds(), harness.Target{Want: 10, IsMax: true},
		"%d results; %s with %d", many.results, harness.Seconds(harness.Median(few.firstRead[1:])), few.results)
	r.Figure("seconds to serve a new result after SIGKILL", harness.Median(times[2]).Seconds(), harness.Target{Want: 10, IsMax: true},
		"%d results; %s with %d, %s with one", many.results, harness.Seconds(harness.Median(times[1])), few.results, harness.Seconds(harness.Median(times[0])))
	r.Figure("that time per result, many results to few", harness.MedianRatio(times[1], times[2])*float64(few.results)/float64(many.results), atMost,
		"%d against %d", many.results, few.results)
	r.Figure("memory per result, many results to few", bytesPerResult(many)/bytesPerResult(few), atMost,
		"%.0f bytes with %d results, %.0f with %d; resident, above that with one result", bytesPerResult(many), many.results, bytesPerResult(few), few.results)
	return nil
}

func startBucketBench(ctx context.Context, o *harness.Options) (*bucketBench, error) {
	bucket, env, err := newBucketFolder()
	if err != nil {
		return nil, err
	}
	worker, err := comfyworker.Start(comfyworker.Config{Files: comfyFiles(), Render: func(nodes map[string]comfyworker.Node, _ map[string][]byte) []byte {
		return nodes["3"].Inputs["seed"]
	}})
	if err != nil {
		return nil, err
	}
	b, err := startQueueBench(ctx, cluster.Config{Binary: o.Binary, Dir: o.Dir, Env: env}, worker)
	if err != nil {
		worker.Kill()
		return nil, err
	}
	return &bucketBench{queueBench: b, worker: worker, bucket: bucket}, nil
}

func (b *bucketBench) stop() error {
	defer b.worker.Kill()
	return b.cluster.Stop()
}

// runPrompt runs a prompt with the next seed, and checks the content of its result and that its name is new.
func (b *bucketBench) runPrompt(ctx context.Context) error {
	b.seed++
	id, err := b.api.submit(ctx, seededGraph(b.seed))
	if err != nil {
		return err
	}
	name, err := b.awaitResult(ctx, id)
	if err != nil {
		return err
	}
	if want := resultName(max(b.results, 1) + b.seed - 1); name != want {
		return fmt.Errorf("a new result is named %s, want %s", name, want)
	}
	return b.api.checkResult(ctx, name, fmt.Append(nil, b.seed))
}

// fillBucket runs one prompt, and copies every object of its result to the following names. That is much faster
// than running a prompt for each, and needs no knowledge of the stored format.
func (b *bucketBench) fillBucket(ctx context.Context, results int) error {
	if err := b.runPrompt(ctx); err != nil {
		return err
	}
	store, err := blobstore.OpenS3(b.bucket)
	if err != nil {
		return err
	}
	objects := map[string][]byte{} // by folder
	err = store.List(ctx, "", func(info blobstore.Info) (err error) {
		if folder, ok := strings.CutSuffix(info.Key, firstResult); ok {
			objects[folder], err = blobstore.GetBytes(ctx, store, info.Key)
		}
		return err
	})
	if err != nil {
		return err
	}
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(queueClients)
	for n := 2; n <= results && ctx.Err() == nil; n++ {
		for folder, content := range objects {
			g.Go(func() error { return blobstore.PutBytes(ctx, store, folder+resultName(n), content) })
		}
	}
	b.results = results
	return g.Wait()
}

// serveAgain kills the coordinator, and returns the time until a client has the result of a new prompt.
func (b *bucketBench) serveAgain(ctx context.Context) (time.Duration, error) {
	began := time.Now()
	if _, err := b.restart(ctx); err != nil {
		return 0, err
	}
	if err := b.api.checkResult(ctx, resultName(b.results), []byte("1")); err != nil {
		return 0, err
	}
	b.firstRead = append(b.firstRead, time.Since(began))
	if err := b.awaitClasses(ctx); err != nil {
		return 0, err
	}
	if err := b.runPrompt(ctx); err != nil {
		return 0, err
	}
	took := time.Since(began)
	resident, err := b.residentBytes()
	b.resident = append(b.resident, resident)
	return took, err
}
