module outside/bench

go 1.19
