module outside/moving

go 1.19
