// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farmsim

import (
	"math/rand/v2"
	"strconv"
)

// The four model families are z-image-turbo and, in fp8, flux1-dev, qwen-image and
// wan2.1-14b. Model m belongs to family m % families.
const (
	families = 4
	flux     = 1
)

var (
	familySteps = [families]int{8, 20, 20, 4}
	// familyGB includes the text encoder.
	familyGB = [families]float64{20, 17, 30, 21}
	// stepSeconds are the figures of `distorch plan` for each GPU alone.
	stepSeconds = map[string][families]float64{
		"5090": {.377, .526, 1.880, 11.99},
		"4090": {.487, .690, 2.479, 15.34},
		"3090": {1.049, 1.459, 5.280, 34.76},
		"4070": {1.308, 1.841, 6.670, 42.70},
		"3060": {2.880, 4.012, 14.577, 96.40},
	}
)

// machine describes a worker: its GPU, its disk's rate in GB/s and its page cache in GB.
type machine struct {
	gpu       string
	disk, ram float64
}

func (m machine) samplingSeconds(model int) float64 {
	return float64(familySteps[model%families]) * stepSeconds[m.gpu][model%families]
}

// Measure selects the figure by which a case compares the rules.
type Measure string

// The measures.
const (
	MeanTime   Measure = "mean time until done"
	TotalTime  Measure = "time until all are done"
	OthersTime Measure = "mean time of the other clients"
)

// Case is one farm with one load.
type Case struct {
	Name    string
	Measure Measure
	// Target is the largest acceptable ratio to the baseline.
	Target float64
	Seeds  int

	machines []machine
	models   int
	prompts  int
	// load is the arrival rate as a fraction of the capacity without model loads. 0 queues all prompts at once.
	load float64
	// others is the number of prompts that four other clients send meanwhile. They make the order fair.
	others int
}

// Cases returns the simulated cases.
func Cases() []Case {
	home := []machine{{"4090", 3, 56}, {"3090", 3, 24}, {"3060", .5, 24}}
	studio := []machine{
		{"5090", 3, 56}, {"4090", 3, 56}, {"4090", 3, 56}, {"3090", 3, 56},
		{"3090", 3, 24}, {"4070", 3, 24}, {"4070", .5, 24}, {"3060", .5, 24},
	}
	// These machines read their models over 10 Gbit/s.
	networked := func(n int, gpus ...string) (out []machine) {
		for i := range n {
			out = append(out, machine{gpus[i%len(gpus)], 1.17, 56})
		}
		return out
	}
	return []Case{
		{"home, 20 % busy", MeanTime, 0.55, 20, home, 1, 300, 0.2, 0},
		{"home, 4 at once", TotalTime, 0.55, 20, home, 1, 4, 0, 0},
		{"home, 100 at once", TotalTime, 1, 20, home, 1, 100, 0, 0},
		{"studio, 30 % busy", MeanTime, 0.6, 20, studio, 4, 1000, 0.3, 0},
		{"studio, 60 % busy", MeanTime, 0.8, 20, studio, 4, 1000, 0.6, 0},
		{"studio, 85 % busy", MeanTime, 0.6, 20, studio, 4, 1000, 0.85, 0},
		{"studio, 400 at once", TotalTime, 0.9, 20, studio, 4, 400, 0, 0},
		{"8 equal workers, one model", MeanTime, 1.03, 20, networked(8, "4090"), 1, 1000, 0.7, 0},
		{"300 workers, 40 models, 60 % busy", MeanTime, 0.75, 3, networked(300, "5090", "4090", "4090", "3090"), 40, 6000, 0.6, 0},
		{"studio, behind another client's 400", OthersTime, 0.2, 20, studio, 1, 400, 0, 20},
	}
}

// drawPrompts returns the case's prompts in the order of their arrival.
func (c Case) drawPrompts(r *rand.Rand) []*prompt {
	prompts := drawStream(r, c.machines, c.prompts, c.models, c.load)
	for i, p := range drawStream(r, c.machines, c.others, families, 0.06) {
		p.Client = strconv.Itoa(i % 4)
		prompts = append(prompts, p)
	}
	return prompts
}

// drawHistory returns the prompts that the scheduler learns from before the measurement:
// 25 per worker, but at most 3,000.
func (c Case) drawHistory(r *rand.Rand) []*prompt {
	models := c.models
	if c.others > 0 {
		models = families
	}
	return drawStream(r, c.machines, min(25*len(c.machines), 3000), models, 0.7)
}

// drawStream returns n prompts with Poisson arrivals.
func drawStream(r *rand.Rand, machines []machine, n, models int, load float64) []*prompt {
	prompts := make([]*prompt, n)
	for i := range prompts {
		prompts[i] = newPrompt(drawModel(r, models), drawError(r))
	}
	if load == 0 || n == 0 {
		return prompts
	}
	var capacity, now float64
	for _, m := range machines {
		seconds := 0.0
		for _, p := range prompts {
			seconds += restSeconds + m.samplingSeconds(p.model)
		}
		capacity += float64(n) / seconds
	}
	for _, p := range prompts {
		now += r.ExpFloat64() / (load * capacity)
		p.arrival = now
	}
	return prompts
}

// drawModel returns one of n models by Zipf's law. A single model is FLUX.1.
func drawModel(r *rand.Rand, n int) int {
	if n == 1 {
		return flux
	}
	sum := 0.0
	for i := range n {
		sum += 1 / float64(i+1)
	}
	x := r.Float64() * sum
	for i := range n {
		if x -= 1 / float64(i+1); x <= 0 {
			return i
		}
	}
	return n - 1
}
