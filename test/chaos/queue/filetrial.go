// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"time"
)

const (
	fileBatchSize    = 3
	fileTrialTimeout = time.Minute
)

// job is one prompt of a trial. A file fault sets the flags of the jobs that it touches.
type job struct {
	seed  int    // of its sampler
	name  string // of its input file
	input []byte // the content of that file when the prompt was accepted
	id    string // empty for a prompt of a batch
	file  string // the name of its result, once it is known

	hasLostResult bool // the last check could not download its result

	mayFail       bool // its input or its body was destroyed
	mayLoseResult bool // its result was destroyed after it succeeded
	mayLoseEntry  bool // its history entry was destroyed
}

func (j *job) image() []byte { return resultImage(j.seed, j.input) }

// fileTrial is the state of one seed of the file faults. It has a farm of its own, because the damage lasts.
type fileTrial struct {
	*farm
	random  *rand.Rand
	uploads map[string][]byte // the current content of each uploaded name

	earlier, earlierBatch []*job // have ended before the fault
	waiting, waitingBatch []*job // wait in the paused queue when the fault begins
	later                 []*job // are submitted after it
}

// tryFiles runs one seed of the file faults.
func tryFiles(ctx context.Context, binary string, seed uint64) (result, error) {
	chosen := fileFaults()[seed%uint64(len(fileFaults()))]
	r, began := result{fault: chosen.name}, time.Now()
	ctx, cancel := context.WithTimeout(ctx, fileTrialTimeout)
	defer cancel()
	f, err := startFarm(ctx, binary, chosen.needsRAMDisk)
	if err != nil {
		return r, err
	}
	defer f.stop()
	t := &fileTrial{farm: f, random: rand.New(rand.NewPCG(seed, 1)), uploads: map[string][]byte{}} //nolint:gosec // a seed must be repeatable
	for _, step := range []func(*fileTrial, context.Context) error{
		(*fileTrial).runEarlier, (*fileTrial).queueWaiting, chosen.whileWaiting, (*fileTrial).resume, chosen.whileRunning, (*fileTrial).runLater,
		(*fileTrial).resetWorkers, // so that only stored results can be delivered
		(*fileTrial).check,
	} {
		if step != nil && err == nil {
			err = step(t, ctx)
		}
	}
	r.accepted, r.runs, r.took = len(t.prompts())+2*fileBatchSize, int(f.runs.Load()), time.Since(began)
	if err != nil {
		err = fmt.Errorf("%w\nthe end of the coordinator's log:\n%s", err, f.logTail())
	}
	return r, err
}

// prompts returns the jobs that are not part of a batch.
func (t *fileTrial) prompts() []*job { return slices.Concat(t.earlier, t.waiting, t.later) }

// upload stores new content under a name.
func (t *fileTrial) upload(ctx context.Context, name string) error {
	t.uploads[name] = inputImage(fmt.Sprintf("upload %s %x", name, t.random.Uint64()))
	return retry(ctx, func() error { return t.api.upload(ctx, name, t.uploads[name]) })
}

// submit queues a prompt for each input name, with consecutive seeds.
func (t *fileTrial) submit(ctx context.Context, seed int, names ...string) (jobs []*job, _ error) {
	for i, name := range names {
		j := &job{seed: seed + i, name: name, input: t.uploads[name]}
		err := retry(ctx, func() (err error) {
			j.id, err = t.api.submit(ctx, fmt.Appendf(nil, `{"prompt": `+fileWorkflow+`}`, name, j.seed))
			return err
		})
		if err != nil {
			return nil, err
		}
		jobs = append(jobs, j)
	}
	return jobs, nil
}

// submitBatch queues a batch that loads batch.png.
func (t *fileTrial) submitBatch(ctx context.Context, seed int) (jobs []*job, err error) {
	for i := range fileBatchSize {
		jobs = append(jobs, &job{seed: seed + i, name: "batch.png", input: t.uploads["batch.png"]})
	}
	return jobs, t.batchCommand(ctx, jobs, "--detach")
}

// batchCommand runs `comfy submit` for a batch. Sending the batch again adds nothing.
func (t *fileTrial) batchCommand(ctx context.Context, jobs []*job, args ...string) error {
	file := filepath.Join(t.dir, "workflow.json")
	if err := os.WriteFile(file, fmt.Appendf(nil, fileWorkflow, jobs[0].name, 0), 0o600); err != nil {
		return err
	}
	seeds := fmt.Sprintf("%d..%d", jobs[0].seed, jobs[len(jobs)-1].seed)
	_, err := t.cluster.Command(ctx, append([]string{"comfy", "submit", file, "--seeds", seeds, "--key", fmt.Sprint("batch-", jobs[0].seed)}, args...)...)
	return err
}

// runEarlier gives the coordinator and the workers files, history entries and a finished batch.
func (t *fileTrial) runEarlier(ctx context.Context) (err error) {
	if err := errors.Join(t.upload(ctx, "a.png"), t.upload(ctx, "b.png"), t.upload(ctx, "batch.png")); err != nil {
		return err
	}
	if t.earlier, err = t.submit(ctx, earlierSeed, "a.png", "b.png", "a.png", "b.png"); err != nil {
		return err
	}
	if t.earlierBatch, err = t.submitBatch(ctx, earlierBatchSeed); err != nil {
		return err
	}
	if err := t.api.awaitEmptyQueue(ctx); err != nil {
		return err
	}
	for _, j := range t.earlier {
		err = errors.Join(err, t.checkJob(ctx, j))
	}
	return err
}

// queueWaiting pauses the queue, and submits prompts that load uploads and earlier results.
func (t *fileTrial) queueWaiting(ctx context.Context) (err error) {
	if _, err := t.cluster.Command(ctx, "comfy", "queue", "pause"); err != nil {
		return err
	}
	names := []string{"a.png", "b.png", "a.png", "b.png"}
	for _, j := range t.earlier[:2] {
		name := j.file + " [output]"
		names, t.uploads[name] = append(names, name), j.image()
	}
	t.random.Shuffle(len(names), func(a, b int) { names[a], names[b] = names[b], names[a] })
	if t.waiting, err = t.submit(ctx, waitingSeed, names...); err != nil {
		return err
	}
	t.waitingBatch, err = t.submitBatch(ctx, waitingBatchSeed)
	return err
}

func (t *fileTrial) resume(ctx context.Context) error {
	err := retry(ctx, func() error { _, err := t.cluster.Command(ctx, "comfy", "queue", "resume"); return err })
	sleepUpTo(ctx, t.random, 200*time.Millisecond)
	return err
}

// runLater uploads other content under a used name, and submits prompts with it.
func (t *fileTrial) runLater(ctx context.Context) (err error) {
	if err := t.api.awaitEmptyQueue(ctx); err != nil {
		return err
	}
	if err := t.upload(ctx, "a.png"); err != nil {
		return err
	}
	if t.later, err = t.submit(ctx, laterSeed, "a.png", "a.png", "a.png"); err != nil {
		return err
	}
	return t.api.awaitEmptyQueue(ctx)
}

// check verifies the listings, and every image of every prompt and batch.
func (t *fileTrial) check(ctx context.Context) (err error) {
	if fault := t.copyFault.Load(); fault != nil && fault.remaining.Load() > 0 {
		err = fmt.Errorf("the fault found too few copies to break on %s", fault.path)
	}
	for _, path := range []string{"/api/history", "/api/queue", "/api/jobs"} {
		_, problem := t.api.call(ctx, http.MethodGet, path, nil)
		err = errors.Join(err, problem)
	}
	for _, j := range t.prompts() {
		if problem := t.checkJob(ctx, j); problem != nil {
			err = errors.Join(err, fmt.Errorf("the prompt with seed %d and input %s: %w", j.seed, j.name, problem))
		}
	}
	if t.disk != nil && !slices.ContainsFunc(t.earlier, func(j *job) bool { return j.hasLostResult }) {
		err = errors.Join(err, errors.New("no old result was evicted, so the fault did not fill the disk"))
	}
	return errors.Join(err, t.checkBatch(ctx, t.earlierBatch), t.checkBatch(ctx, t.waitingBatch))
}

// checkJob verifies a prompt that has ended, and records the name of its result.
func (t *fileTrial) checkJob(ctx context.Context, j *job) error {
	raw, err := t.api.historyEntry(ctx, j.id)
	var entry outcome
	if err == nil {
		err = json.Unmarshal([]byte(raw), &entry)
	}
	images := entry.Outputs["8"].Images
	switch {
	case len(images) == 1 && j.file != "" && j.file != images[0].Filename:
		return fmt.Errorf("its result was %s, and is now %s", j.file, images[0].Filename)
	case len(images) == 1 && entry.Status.Completed:
		j.file = images[0].Filename
	case j.mayLoseEntry: // its result must still be there
	case err != nil:
		return err
	case j.mayFail && !entry.Status.Completed:
		return nil
	default:
		return fmt.Errorf("it did not end with one image: %s", raw[max(0, len(raw)-700):])
	}
	content, err := t.api.call(ctx, http.MethodGet, "/api/view?type=output&filename="+url.QueryEscape(j.file), nil)
	// A lost result must give 404. Only damage that is found after the first block may break the download instead.
	j.hasLostResult = errors.Is(err, errNotFound) || errors.Is(err, io.ErrUnexpectedEOF)
	return j.checkImage(content, err, j.mayLoseResult && j.hasLostResult)
}

// checkImage verifies the result of a download.
func (j *job) checkImage(content []byte, err error, mayBeMissing bool) error {
	switch {
	case err != nil && mayBeMissing:
		return nil
	case err != nil:
		return fmt.Errorf("its result is missing: %w", err)
	case !bytes.Equal(content, j.image()):
		return fmt.Errorf("WRONG IMAGE: got %s, want %s", describeImage(content), describeImage(j.image()))
	}
	return nil
}

// checkBatch downloads a batch. The command must fail exactly if it cannot deliver every image.
func (t *fileTrial) checkBatch(ctx context.Context, jobs []*job) (err error) {
	out := filepath.Join(t.dir, fmt.Sprint("out-", jobs[0].seed))
	failure, isComplete := t.batchCommand(ctx, jobs, "--out", out), true
	if ctx.Err() != nil {
		return errors.Join(errors.New("the download of a batch does not end"), failure)
	}
	for i, j := range jobs {
		content, missing := os.ReadFile(filepath.Join(out, fmt.Sprintf("%04d.png", i+1)))
		isComplete = isComplete && missing == nil
		if problem := j.checkImage(content, missing, j.mayFail || j.mayLoseResult || j.mayLoseEntry); problem != nil {
			err = errors.Join(err, fmt.Errorf("the batch's prompt with seed %d: %w", j.seed, problem))
		}
	}
	if err == nil && !isComplete && failure == nil {
		return errors.New("`comfy submit` succeeded although an image is missing")
	}
	if err != nil || isComplete {
		return errors.Join(err, failure)
	}
	return nil
}
